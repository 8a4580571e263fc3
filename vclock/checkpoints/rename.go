package checkpoints

// Rename says under which server id this process goes on: it takes part in another Raft
// group, and has lost nothing. All streams have ended. Members is to be called then.
func (r *Replica) Rename(id string) { r.cfg.Self.ID = id }
