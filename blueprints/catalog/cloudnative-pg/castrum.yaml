category: add-on
addOn:
  kubernetes: ">=1.34, <=1.36"
  repository: https://cloudnative-pg.github.io/charts
  namespace: cnpg-system
