# The modules validate the values that are passed to them.

variable "eks_issuer_url" {
  description = "OIDC issuer of the EKS cluster."
  type        = string
}

variable "create_eks_oidc_provider" {
  description = "Whether to register the EKS issuer in IAM. Clusters that use IAM roles for service accounts already have it."
  type        = bool
  default     = false
}

variable "aks_issuer_url" {
  description = "OIDC issuer of the AKS cluster, with its trailing slash."
  type        = string
}

variable "arbiter_region" {
  description = "AWS region of the arbiter table. No member may run there."
  type        = string

  validation {
    condition     = can(regex("^[a-z]+(-[a-z]+)+-\\d+$", var.arbiter_region))
    error_message = "The region must be an AWS region, such as eu-central-1."
  }
  validation {
    condition     = !strcontains(var.eks_issuer_url, ".${var.arbiter_region}.")
    error_message = "Losing this region would take both the arbiter and the EKS members: choose another region."
  }
}

variable "azure_resource_group" {
  description = "Existing resource group for the job's identity and the Cosmos DB account."
  type        = string
}

variable "azure_location" {
  description = "Azure region for the job's identity and the Cosmos DB account."
  type        = string
}

variable "cosmos_account_name" {
  description = "Globally unique name of the new Cosmos DB account."
  type        = string
}

variable "namespace" {
  description = "Kubernetes namespace of the chart in both clusters."
  type        = string
  default     = "coordd"
}
