clusterName: "${site.clusterName}"
