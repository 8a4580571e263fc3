# AKS with the OIDC issuer enabled.
site: azure
storage:
  className: managed-csi-premium
memberService:
  annotations:
    service.beta.kubernetes.io/azure-load-balancer-internal: "true"
policy:
  # Both are required, because a member may serve the other cloud's clients.
  clusters: {aws: {url: ""}, azure: {url: ""}}
