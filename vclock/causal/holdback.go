package causal

import (
	"slices"

	"github.com/coordd/coordd/vclock"
)

// holdBack buffers messages that arrived before their dependencies.
type holdBack struct {
	limit    int
	held     []heldMessage // sorted by dot
	arrivals uint64
}

type heldMessage struct {
	Message
	arrival uint64
}

// add buffers m. If the buffer is full it evicts the oldest entry, which may be undeliverable.
func (h *holdBack) add(m Message) {
	if _, found := h.find(m.Dot); found {
		return
	}
	if len(h.held) == h.limit {
		oldest := 0
		for i := range h.held {
			if h.held[i].arrival < h.held[oldest].arrival {
				oldest = i
			}
		}
		h.held = slices.Delete(h.held, oldest, oldest+1)
	}

	h.arrivals++
	i, _ := h.find(m.Dot)
	h.held = slices.Insert(h.held, i, heldMessage{m, h.arrivals})
}

// pop removes and returns a deliverable message. It also discards messages that were already seen.
func (h *holdBack) pop(seen vclock.Clock) (Message, bool) {
	for i := 0; i < len(h.held); {
		actor := h.held[i].Dot.Actor
		next, _ := h.find(vclock.Dot{Actor: actor, Counter: seen.Get(actor) + 1})
		h.held = slices.Delete(h.held, i, next)
		end, _ := h.find(vclock.Dot{Actor: actor, Counter: vclock.MaxCounter + 1})
		if i < end && ready(seen, h.held[i].Message) {
			m := h.held[i].Message
			h.held = slices.Delete(h.held, i, i+1)
			return m, true
		}
		i = end
	}
	return Message{}, false
}

func (h *holdBack) find(d vclock.Dot) (int, bool) {
	return slices.BinarySearchFunc(h.held, d, func(m heldMessage, d vclock.Dot) int { return m.Dot.Compare(d) })
}
