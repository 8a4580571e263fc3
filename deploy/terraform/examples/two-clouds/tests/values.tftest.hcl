mock_provider "aws" {}
mock_provider "azurerm" {}

override_module {
  target  = module.aws
  outputs = { table_name = "t", region = "eu-central-1", role_arns = { eks = "eks-role", aks = "aks-role" } }
}

override_module {
  target  = module.azure
  outputs = { client_id = "client" }
}

variables {
  eks_issuer_url       = "https://oidc.eks.eu-west-1.amazonaws.com/id/E"
  aks_issuer_url       = "https://westeurope.oic.prod-aks.azure.com/T/A/"
  arbiter_region       = "eu-central-1"
  azure_resource_group = "group"
  azure_location       = "westeurope"
  cosmos_account_name  = "billing"
}

run "values" {
  command = plan

  assert {
    condition = yamldecode(output.eks_values) == {
      site = "aws", arbiter = { table = "t", region = "eu-central-1", roleArn = "eks-role" }
    }
    error_message = "Wrong values for EKS."
  }
  assert {
    condition = yamldecode(output.aks_values) == {
      site = "azure", arbiter = { table = "t", region = "eu-central-1", roleArn = "aks-role" }
      job  = { azureClientId = "client" }
    }
    error_message = "Wrong values for AKS."
  }
}

run "arbiter_in_the_region_of_eks" {
  command = plan
  variables {
    arbiter_region = "eu-west-1"
  }
  expect_failures = [var.arbiter_region]
}
