name: demo
key: café
