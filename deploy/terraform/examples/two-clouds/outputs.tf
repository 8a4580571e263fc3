locals {
  arbiter = {
    for cluster, role in module.aws.role_arns :
    cluster => { table = module.aws.table_name, region = module.aws.region, roleArn = role }
  }
}

output "eks_values" {
  description = "Values for the chart on EKS, as YAML."
  value       = yamlencode({ site = "aws", arbiter = local.arbiter.eks })
}

output "aks_values" {
  description = "Values for the chart on AKS, as YAML."
  value = yamlencode({
    site    = "azure"
    arbiter = local.arbiter.aks
    job     = { azureClientId = module.azure.client_id }
  })
}

output "job" {
  description = "The job's Azure identity and its Cosmos DB account."
  value       = module.azure
}
