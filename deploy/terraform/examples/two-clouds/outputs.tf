locals {
  arbiter = {
    for cluster, role in module.aws.role_arns :
    cluster => { table = module.aws.table_name, region = module.aws.region, roleArn = role }
  }
  # The members in each cloud accept the service account tokens of both.
  policy = { clusters = { aws = { url = var.eks_issuer_url }, azure = { url = var.aks_issuer_url } } }
}

output "eks_values" {
  description = "Values for the chart on EKS, as YAML."
  value       = yamlencode({ site = "aws", arbiter = local.arbiter.eks, policy = local.policy })
}

output "aks_values" {
  description = "Values for the chart on AKS, as YAML."
  value = yamlencode({
    site    = "azure"
    arbiter = local.arbiter.aks
    policy  = local.policy
    job     = { azureClientId = module.azure.client_id }
  })
}

output "job" {
  description = "The job's Azure identity and its Cosmos DB account."
  value       = module.azure
}
