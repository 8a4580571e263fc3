# AKS with the OIDC issuer enabled.
site: azure
storage:
  className: managed-csi-premium
memberService:
  annotations:
    service.beta.kubernetes.io/azure-load-balancer-internal: "true"
