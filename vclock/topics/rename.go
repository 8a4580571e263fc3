package topics

// Rename says under which server id this process goes on. All streams have ended. Members
// is to be called then.
func (r *Replica) Rename(id string) { r.cfg.Self.ID = id }
