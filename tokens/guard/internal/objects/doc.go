// Package objects has what the guards of object stores have in common: the names of
// objects, and publications.
package objects
