mock_provider "azurerm" {
  override_during = plan

  mock_resource "azurerm_user_assigned_identity" {
    defaults = {
      id           = "/subscriptions/s/resourceGroups/group/providers/Microsoft.ManagedIdentity/userAssignedIdentities/acme-job"
      principal_id = "11111111-1111-1111-1111-111111111111"
    }
  }
  mock_resource "azurerm_cosmosdb_account" {
    defaults = { id = "/subscriptions/s/resourceGroups/group/providers/Microsoft.DocumentDB/databaseAccounts/acme" }
  }
}

variables {
  name                = "acme"
  resource_group_name = "group"
  location            = "westeurope"
  issuer_urls         = { aks = "https://westeurope.oic.prod-aks.azure.com/T/A/" }
  database            = "billing"
  container           = "invoices"
  partition_key_path  = "/night"
}

run "access_and_container" {
  command = plan

  assert {
    condition = [for c in azurerm_federated_identity_credential.job : [c.issuer, one(c.audience), c.subject]] == [[
      "https://westeurope.oic.prod-aks.azure.com/T/A/", "api://AzureADTokenExchange", "system:serviceaccount:coordd:coordd-job",
    ]]
    error_message = "The identity must trust exactly one issuer, audience and subject."
  }
  assert {
    condition = alltrue([
      azurerm_cosmosdb_sql_role_assignment.job.principal_id == "11111111-1111-1111-1111-111111111111",
      azurerm_cosmosdb_sql_role_assignment.job.scope == "${output.cosmos_account_id}/dbs/billing/colls/invoices",
      endswith(azurerm_cosmosdb_sql_role_assignment.job.role_definition_id, "/00000000-0000-0000-0000-000000000002"),
      azurerm_cosmosdb_account.job.local_authentication_disabled,
    ])
    error_message = "The job must be a data contributor on its container only, and account keys must be off."
  }
  assert {
    condition = alltrue([
      !azurerm_cosmosdb_account.job.multiple_write_locations_enabled,
      one(azurerm_cosmosdb_account.job.consistency_policy).consistency_level == "Strong",
      one(azurerm_cosmosdb_sql_container.job.partition_key_paths) == "/night",
      length(azurerm_cosmosdb_sql_container.job.unique_key) == 0,
    ])
    error_message = "The guard needs one write region, current reads, one partition key path and no unique keys."
  }
}

run "bad_input" {
  command = plan
  variables {
    name               = "Acme"
    issuer_urls        = { aks = "http://issuer" }
    container          = "a/b"
    partition_key_path = "/\"a b\""
    service_account    = "*"
  }
  expect_failures = [var.name, var.issuer_urls, var.container, var.partition_key_path, var.service_account]
}
