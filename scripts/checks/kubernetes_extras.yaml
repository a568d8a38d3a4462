# Values with every addition that the chart takes, for kubernetes.sh and kube_apiserver.sh.
edge:
  podAnnotations: {prometheus.io/scrape: true}
  extraEnv:
    - {name: HTTPS_PROXY, value: "http://proxy.example:3128"}
  extraVolumes:
    - {name: company-ca, configMap: {name: company-ca}}
  extraVolumeMounts:
    - {name: company-ca, mountPath: /etc/company-ca, readOnly: true}
cloud:
  podAnnotations: {prometheus.io/scrape: true}
  extraEnv:
    - name: HTTPS_PROXY
      valueFrom: {secretKeyRef: {name: proxy, key: url}}
  extraVolumes:
    - {name: scratch, emptyDir: {}}
  extraVolumeMounts:
    - {name: scratch, mountPath: /var/tmp}
