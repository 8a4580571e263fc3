package admission

import "testing"

func TestClientLimitFollowsTheMembersCPU(t *testing.T) {
	for name, c := range map[string]struct {
		flag, capacity, here int
		others               []int
		want                 int
	}{
		"enough CPU":                  {0, 4000, 0, []int{8000, 8000, 8000}, 4000},
		"a sole slow member":          {0, 200, 0, nil, 200},
		"another slow member":         {0, 4000, 0, []int{200, 4000, 4000}, 4000},
		"a slow member with room":     {0, 200, 199, []int{4000, 4000, 4000}, 4000},
		"a full slow member":          {0, 200, 200, []int{4000, 4000, 4000}, 200},
		"another slow site":           {0, 4000, 0, []int{4000, 300, 200}, 300},
		"members without an estimate": {0, 4000, 0, []int{0, 0, 0}, 4000},
		"a low flag":                  {500, 4000, 0, []int{4000}, 500},
		"a low flag and slow members": {500, 200, 0, []int{200}, 200},
		"a flag above the default":    {5000, 200, 0, []int{200}, 5000},
	} {
		var peers []PeerLoad
		for _, capacity := range c.others {
			peers = append(peers, PeerLoad{ClientCapacity: capacity})
		}
		size := MemberSize{CPUs: 2, MaxClients: c.flag}
		if got := ClusterCapacity(size, float64(c.capacity)/ClientsPerCPU, c.here, peers).Limit; got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}

func TestRulesDivideTheLimitOfMostMembers(t *testing.T) {
	peers := []PeerLoad{{ClientCapacity: 4000}, {ClientCapacity: 8000}}
	for flag, want := range map[int]int{0: 4000, 500: 500} {
		if got := ClusterCapacity(MemberSize{CPUs: 0.5, MaxClients: flag}, 0.5, 0, peers); got.Shared != want {
			t.Errorf("--max-clients %d: got %+v, want %d shared", flag, got, want)
		}
	}
}

func TestSmallMembersAdmitFewerClientsPerCPU(t *testing.T) {
	for cpus, want := range map[float64]int{0.25: 500, 0.125: 125, 0.03: 20} {
		if got := ClusterCapacity(MemberSize{CPUs: cpus}, cpus, 0, nil); got.Limit != want || got.Lowered {
			t.Errorf("%v CPUs: got %+v, want a limit of %d", cpus, got, want)
		}
	}
}

func TestMaxClientsAppliesToMembersOfDifferentSizes(t *testing.T) {
	small, large := MemberSize{CPUs: 1, MaxClients: 5000}, MemberSize{CPUs: 8, MaxClients: 5000}
	peer := PeerLoad{ClientCapacity: small.ClientCapacity(1), Clients: 3}
	if got := ClusterCapacity(large, 8, 0, []PeerLoad{peer, peer}); got.Limit != 5000 || got.Elsewhere != 6 {
		t.Errorf("got %+v, want a limit of 5000, and 6 clients elsewhere", got)
	}
	peers := []PeerLoad{{ClientCapacity: 2000}, {ClientCapacity: 2000}}
	for _, peers[0].ShortOfCPU = range []bool{false, true} {
		if got := ClusterCapacity(large, 8, 0, peers); got.Limit != 2000 || got.Lowered != peers[0].ShortOfCPU {
			t.Errorf("got %+v, want 2000, and a shortage only if a member reports one", got)
		}
	}
}
