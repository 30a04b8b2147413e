apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: { name: test, namespace: metallb-system }
spec:
  addresses: [10.213.0.240/32]
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: { name: test, namespace: metallb-system }
spec:
  ipAddressPools: [test]
---
apiVersion: v1
kind: Service
metadata: { name: hello-balanced, namespace: default }
spec:
  type: LoadBalancer
  selector: { app: hello }
  ports:
    - { port: 8081, targetPort: http }
