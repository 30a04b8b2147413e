apiVersion: v2
name: controller
version: 1.0.0
