// Package objects holds the object naming and file lists that the S3 and Blob guards share.
package objects
