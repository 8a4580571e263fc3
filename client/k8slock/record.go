package k8slock

import (
	"encoding/json"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/tools/leaderelection/resourcelock"

	"github.com/coordd/coordd/leases"
)

// resource identifies coordd leases in client-go errors.
var resource = schema.GroupResource{Group: "coordd", Resource: "leases"}

// attributes is the JSON that a Lock stores with its lease. Other holders may store anything.
type attributes struct {
	LeaderTransitions *int `json:"leaderTransitions"`
}

func attributesOf(r resourcelock.LeaderElectionRecord) []byte {
	b, _ := json.Marshal(attributes{&r.LeaderTransitions}) // cannot fail
	return b
}

// observe converts a lease's state to an election record. It returns NotFound for a lease with no
// known history, as the API server does for a missing object.
func (l *Lock) observe(s leases.State) (resourcelock.LeaderElectionRecord, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !s.Held {
		if s.Last.Token == 0 && l.transitions == 0 {
			return resourcelock.LeaderElectionRecord{}, apierrors.NewNotFound(resource, l.name)
		}
		return resourcelock.LeaderElectionRecord{LeaderTransitions: l.transitions}, nil
	}

	r := resourcelock.LeaderElectionRecord{
		HolderIdentity:       s.Owner.String(),
		LeaseDurationSeconds: int((s.TTL + time.Second - 1) / time.Second),
		AcquireTime:          metav1.NewTime(s.AcquiredAt),
		RenewTime:            metav1.NewTime(time.Now().Add(min(0, s.MaxRemaining-leases.AddDrift(s.TTL)))),
	}

	var a attributes
	if json.Unmarshal(s.Attributes, &a) == nil && a.LeaderTransitions != nil {
		r.HolderIdentity = s.Owner.Label
		l.transitions = max(l.transitions, *a.LeaderTransitions)
	}

	r.LeaderTransitions = l.transitions
	return r, nil
}

// encode returns the record and its raw form, which leaderelection compares to detect changes.
func encode(r resourcelock.LeaderElectionRecord) (*resourcelock.LeaderElectionRecord, []byte, error) {
	raw, err := json.Marshal(r)
	if err != nil {
		return nil, nil, err
	}
	return &r, raw, nil
}
