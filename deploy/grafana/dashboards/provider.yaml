# Loads all dashboards in this directory.
apiVersion: 1
providers:
  - {name: alluvium, options: {path: /etc/grafana/provisioning/dashboards}}
