// Package memory provides a guard for tests that needs no database. Write your code to take a
// [guard.Documents], and pass it the result of [New]. It rejects the same writes as the guards for real
// stores. Several guards on one [Store] behave like several processes that share a database.
//
// It runs no SQL. To test guarded transactions, use [github.com/coordd/coordd/tokens/guard/sql]
// with SQLite. For leases with real tokens, use [github.com/coordd/coordd/coorddtest].
package memory
