variable "name" {
  description = "Globally unique name of the Cosmos DB account, and prefix of the identity's name."
  type        = string

  validation {
    condition     = can(regex("^[a-z0-9][a-z0-9-]{1,42}[a-z0-9]$", var.name))
    error_message = "The name must have 3 to 44 lowercase letters, digits or inner hyphens."
  }
}

variable "resource_group_name" {
  description = "Existing resource group for all resources."
  type        = string

  validation {
    condition     = can(regex("^[^/\\s]{1,90}$", var.resource_group_name))
    error_message = "Give the resource group's name, not its ID."
  }
}

variable "location" {
  description = "Azure region, such as westeurope."
  type        = string

  validation {
    condition     = can(regex("^[A-Za-z][A-Za-z0-9 ]+$", var.location))
    error_message = "The location must be an Azure region, such as westeurope."
  }
}

variable "issuer_urls" {
  description = "OIDC issuers of the Kubernetes clusters that run the job, exactly as in their tokens, by a short name."
  type        = map(string)

  validation {
    condition     = length(var.issuer_urls) > 0 && alltrue([for name in keys(var.issuer_urls) : can(regex("^[\\w-]{1,16}$", name))])
    error_message = "Give at least one cluster, named with 1 to 16 letters, digits, hyphens or underscores."
  }
  validation {
    condition     = alltrue([for url in var.issuer_urls : can(regex("^https://[^\\s?#*]+$", url))])
    error_message = "Each issuer must be an https:// URL without a query."
  }
  validation {
    condition     = !anytrue([for url in var.issuer_urls : can(regex("\\.oic\\.prod-aks\\.azure\\.com/.*[^/]$", url))])
    error_message = "An AKS issuer ends with a slash: copy it exactly from az aks show."
  }
}

variable "database" {
  description = "Name of the database."
  type        = string

  validation {
    condition     = can(regex("^[\\w.-]{1,255}$", var.database))
    error_message = "The database name must have 1 to 255 letters, digits, dots, hyphens or underscores."
  }
}

variable "container" {
  description = "Name of the container."
  type        = string

  validation {
    condition     = can(regex("^[\\w.-]{1,255}$", var.container))
    error_message = "The container name must have 1 to 255 letters, digits, dots, hyphens or underscores."
  }
}

variable "partition_key_path" {
  description = "Partition key of the container: /id for cosmos.PerDocument, or another path for cosmos.Partition."
  type        = string

  validation {
    condition     = can(regex("^(/\\w+)+$", var.partition_key_path))
    error_message = "The partition key must be one path without quoted names, such as /night."
  }
}

variable "public_network_access" {
  description = "Whether the account has a public endpoint. If false, add a private endpoint for cosmos_account_id."
  type        = bool
  default     = true
}

variable "namespace" {
  description = "Kubernetes namespace of the job."
  type        = string
  default     = "coordd"

  validation {
    condition     = can(regex("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$", var.namespace))
    error_message = "The namespace must be a Kubernetes name of at most 63 characters, without wildcards."
  }
}

variable "service_account" {
  description = "Kubernetes service account of the job."
  type        = string
  default     = "coordd-job"

  validation {
    condition     = can(regex("^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$", var.service_account))
    error_message = "The service account must be a Kubernetes name, without wildcards."
  }
}

variable "tags" {
  description = "Tags for all resources that support them."
  type        = map(string)
  default     = {}
}
