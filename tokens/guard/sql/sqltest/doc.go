// Package sqltest tests package sqlguard against PostgreSQL, MariaDB and SQLite. It is a separate
// module to keep the drivers out of the root module's dependencies.
package sqltest
