locals {
  # The chart mounts the Secret with the password and the CA at /etc/coordd/postgres.
  postgres_url = var.postgres == null ? null : join("", [
    var.postgres.url, strcontains(var.postgres.url, "?") ? "&" : "?",
    "sslmode=verify-full&password_file=/etc/coordd/postgres/password",
    var.postgres.private_ca ? "&sslrootcert=/etc/coordd/postgres/ca.crt" : "",
    "&site=${var.postgres.site}",
  ])
  # One table is passed by its name, which needs fewer round trips than a URL.
  others = compact([one(module.azure_blob[*].url), local.postgres_url])
  stores = length(local.others) > 0 ? concat([module.aws.url], local.others) : []

  arbiter = {
    for cluster, role in module.aws.role_arns : cluster => merge(
      { roleArn = role },
      length(local.others) > 0 ? { stores = local.stores } : {},
      length(local.others) > 0 ? {} : { table = module.aws.table_name, region = module.aws.region },
      { for blob in module.azure_blob : "azure" => { clientId = blob.client_id, tenantId = blob.tenant_id } },
      var.postgres == null ? {} : { postgresSecret = "coordd-postgres" },
    )
  }
  # The members in each cloud accept the service account tokens of both.
  policy = { clusters = { aws = { url = var.eks_issuer_url }, azure = { url = var.aks_issuer_url } } }
}

output "arbiter_urls" {
  description = "The URLs of the arbiter's stores, as the members use them. Empty for one table."
  value       = local.stores
}

output "eks_values" {
  description = "Values for the chart on EKS, as YAML."
  value       = yamlencode({ site = "aws", arbiter = local.arbiter.eks, policy = local.policy })
}

output "aks_values" {
  description = "Values for the chart on AKS, as YAML."
  value = yamlencode({
    site        = "azure"
    arbiter     = local.arbiter.aks
    policy      = local.policy
    jobDefaults = { azureClientId = module.azure.client_id }
  })
}

output "job" {
  description = "The job's Azure identity and its Cosmos DB account."
  value       = module.azure
}
