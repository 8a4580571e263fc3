package items

import (
	"crypto/rand"
	"strings"
)

// claimPrefix marks the IDs of writes that only raise the token.
const claimPrefix = "claim-"

func writeID() string { return rand.Text() }

func claimID() string { return claimPrefix + rand.Text() }

func isClaim(id string) bool { return strings.HasPrefix(id, claimPrefix) }
