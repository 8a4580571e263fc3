# A Cosmos DB container for the Cosmos DB guard, and a workload identity for the job that writes to
# it. See docs/guides/terraform.md.

terraform {
  required_version = ">= 1.11"
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.74" }
  }
}

resource "azurerm_user_assigned_identity" "job" {
  name                = "${var.name}-job"
  resource_group_name = var.resource_group_name
  location            = var.location
  tags                = var.tags
}

resource "azurerm_federated_identity_credential" "job" {
  for_each = var.issuer_urls

  name                      = "cluster-${each.key}"
  user_assigned_identity_id = azurerm_user_assigned_identity.job.id
  issuer                    = each.value
  audience                  = ["api://AzureADTokenExchange"]
  subject                   = "system:serviceaccount:${var.namespace}:${var.service_account}"
}

resource "azurerm_cosmosdb_account" "job" {
  name                = var.name
  resource_group_name = var.resource_group_name
  location            = var.location
  offer_type          = "Standard"
  kind                = "GlobalDocumentDB"
  tags                = var.tags

  local_authentication_disabled = true
  public_network_access_enabled = var.public_network_access

  # The guard rejects several write regions, because each would check conditions on its own.
  multiple_write_locations_enabled = false

  # With weaker levels, a read can miss another process's write.
  consistency_policy {
    consistency_level = "Strong"
  }

  geo_location {
    location          = var.location
    failover_priority = 0
  }

  capabilities {
    name = "EnableServerless"
  }
}

resource "azurerm_cosmosdb_sql_database" "job" {
  name                = var.database
  resource_group_name = var.resource_group_name
  account_name        = azurerm_cosmosdb_account.job.name
}

# The guard needs a single partition key path and no unique keys.
resource "azurerm_cosmosdb_sql_container" "job" {
  name                  = var.container
  resource_group_name   = var.resource_group_name
  account_name          = azurerm_cosmosdb_account.job.name
  database_name         = azurerm_cosmosdb_sql_database.job.name
  partition_key_paths   = [var.partition_key_path]
  partition_key_version = 2 # keys of up to 2,048 bytes, as the guard allows

  # A new name or partition key would replace the container, with its data and fences.
  lifecycle {
    prevent_destroy = true
  }
}

# The built-in role Cosmos DB Data Contributor, on this container only. It includes readMetadata,
# which the guard uses to verify the container.
resource "azurerm_cosmosdb_sql_role_assignment" "job" {
  resource_group_name = var.resource_group_name
  account_name        = azurerm_cosmosdb_account.job.name
  principal_id        = azurerm_user_assigned_identity.job.principal_id
  role_definition_id  = "${azurerm_cosmosdb_account.job.id}/sqlRoleDefinitions/00000000-0000-0000-0000-000000000002"
  scope               = "${azurerm_cosmosdb_account.job.id}/dbs/${azurerm_cosmosdb_sql_database.job.name}/colls/${azurerm_cosmosdb_sql_container.job.name}"
}
