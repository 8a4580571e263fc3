mock_provider "aws" {
  override_during = plan

  mock_resource "aws_dynamodb_table" {
    defaults = { region = "eu-central-1" }
  }
  mock_data "aws_iam_openid_connect_provider" {
    defaults = { client_id_list = ["sts.amazonaws.com"] }
  }
  override_resource {
    target = module.aws.aws_iam_role.member["eks"]
    values = { arn = "eks-role" }
  }
  override_resource {
    target = module.aws.aws_iam_role.member["aks"]
    values = { arn = "aks-role" }
  }
}

mock_provider "azurerm" {
  override_resource {
    override_during = plan
    target          = module.azure.azurerm_user_assigned_identity.job
    values = {
      id           = "/subscriptions/s/resourceGroups/group/providers/Microsoft.ManagedIdentity/userAssignedIdentities/job"
      principal_id = "11111111-1111-1111-1111-111111111111"
      client_id    = "client"
    }
  }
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
      site   = "aws", arbiter = { table = "coordd", region = "eu-central-1", roleArn = "eks-role" }
      policy = { clusters = { aws = { url = var.eks_issuer_url }, azure = { url = var.aks_issuer_url } } }
    }
    error_message = "Wrong values for EKS."
  }
  assert {
    condition = yamldecode(output.aks_values) == {
      site   = "azure", arbiter = { table = "coordd", region = "eu-central-1", roleArn = "aks-role" }
      job    = { azureClientId = "client" }
      policy = { clusters = { aws = { url = var.eks_issuer_url }, azure = { url = var.aks_issuer_url } } }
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
