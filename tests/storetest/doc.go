// Package storetest tests whole nodes against DynamoDB Local, in the integration tier.
package storetest
