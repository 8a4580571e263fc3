package quotas

// MemoryFlag returns leases.ExhaustedError.Flag for a flag whose default a memory limit may have
// lowered to limit.
func MemoryFlag(flag string, limit, defaultLimit uint64) string {
	if limit >= defaultLimit {
		return flag
	}
	return "the members' memory limit, or " + flag + " if it is set"
}
