// Package memory provides an in-memory guard for testing code that uses guards. It rejects the same
// writes as the guards for real stores.
//
// Several guards on one Store behave like several processes that share a database.
package memory
