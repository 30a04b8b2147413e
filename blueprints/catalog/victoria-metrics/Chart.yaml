apiVersion: v2
name: victoria-metrics
description: VictoriaMetrics, a time series database that scrapes annotated pods and answers PromQL queries
version: 1.0.0
appVersion: "1.112"
keywords: [prometheus, metrics, promql]
