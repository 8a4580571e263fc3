output "client_id" {
  description = "Client ID of the job's identity, for AZURE_CLIENT_ID."
  value       = azurerm_user_assigned_identity.job.client_id
}

output "tenant_id" {
  description = "Tenant of the job's identity, for AZURE_TENANT_ID."
  value       = azurerm_user_assigned_identity.job.tenant_id
}

output "cosmos_endpoint" {
  description = "URL of the Cosmos DB account."
  value       = azurerm_cosmosdb_account.job.endpoint
}

output "cosmos_account_id" {
  description = "Resource ID of the Cosmos DB account."
  value       = azurerm_cosmosdb_account.job.id
}
