# kubectl apply -k deploy/kubernetes
# alluvium.yaml is generated from the chart: helm template alluvium deploy/helm/alluvium >deploy/kubernetes/alluvium.yaml
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [alluvium.yaml]
# For every protocol, and not only Kafka:
# patches: [{path: protocols.yaml}]
