category: add-on
addOn:
  kubernetes: ">=1.32, <=1.35"
  repository: https://charts.jetstack.io
  namespace: cert-manager
