package search

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/state"
)

func holding(agent, account, entry string, expires int64) livesvids.Workload {
	w := podOf("pod", account, entry)
	w.Agent, w.SVIDs[0].NotAfter = agent, time.Unix(expires, 0)
	return w
}

func TestHoldersAreThoseThatHaveAnSVID(t *testing.T) {
	w := newWorld(t)
	busy, idle := w.m.Node("busy").ID, w.m.Node("idle").ID
	w.entry("web", "/web", identity.Selector("agent:id:"+busy), "unix:uid:7")
	w.entry("unfetched", "/web", identity.Selector("agent:id:"+idle), "unix:uid:7")
	w.entry("other", "/other", identity.Selector("agent:id:"+idle), "unix:uid:8")
	w.cfg.Agents = served{
		holding(busy, "web", "web", 300), holding(busy, "web", "web", 200),
		holding(idle, "web", "other", 100), // it is entitled to /web, and has not fetched it
	}

	d, err := w.DescribeIdentity(t.Context(), &adminv1.DescribeIdentityRequest{Id: "/web"})
	w.m.State.Must(err)
	var got []string
	for _, h := range d.Holders {
		got = append(got, fmt.Sprintln(h.Agent, h.ExpiresAt.Seconds))
	}
	if want := []string{fmt.Sprintln(busy, 200), fmt.Sprintln(busy, 300)}; !slices.Equal(got, want) {
		t.Errorf("holders = %q, want %q", got, want)
	}
	if len(d.Agents) != 1 || d.Agents[0].Id != busy {
		t.Errorf("agents = %v, want only %s", d.Agents, busy)
	}

	w.cfg.ACME = func(context.Context) (map[string][]livesvids.Holding, []string) {
		return map[string][]livesvids.Holding{td + "/printer": {{NotAfter: time.Unix(900, 0)}}}, nil
	}
	list, err := w.ListIdentities(t.Context(), &adminv1.ListIdentitiesRequest{After: td + "/o"})
	w.m.State.Must(err)
	got = nil
	for _, r := range list.Identities {
		got = append(got, fmt.Sprint(r.Id[len(td):], " ", r.Workloads, r.AcmeClients, r.ExpiresAt.GetSeconds()))
	}
	if want := []string{"/other 0 0 0", "/printer 0 1 900", "/web 2 0 200"}; !slices.Equal(got, want) {
		t.Errorf("identities = %q, want %q", got, want)
	}
}

func TestManyHoldersAreCounted(t *testing.T) {
	var all []livesvids.Workload
	for i := range int64(3 * maxItems) {
		all = append(all, holding("", "web", "default", 1000-i))
	}
	d, err := newLiveWorld(t, all...).DescribeIdentity(t.Context(), &adminv1.DescribeIdentityRequest{Id: "/web"})
	if err != nil || len(d.Holders) != maxItems || d.Holders[0].ExpiresAt.Seconds != 851 ||
		!slices.Contains(d.Gaps, "only 50 of 150 holders are listed") {
		t.Errorf("got %v, %v: want the 50 that expire first, and a gap", d, err)
	}
}

// withAuthorities is a state with other authorities.
type withAuthorities struct {
	state.Reader
	all []identity.Authority
}

func (s withAuthorities) Authorities() []identity.Authority { return s.all }

func TestSVIDsOfARemovedRootAreMarked(t *testing.T) {
	w, at := newWorld(t), func(second int64) time.Time { return time.Unix(second, 0) }
	x509, jwt := identity.AuthorityX509, identity.AuthorityJWT
	w.cfg.State = withAuthorities{w.cfg.State, []identity.Authority{
		{ID: "first", Kind: x509, State: identity.AuthorityRevoked, RetiredAt: at(100)},
		{ID: "discarded", Kind: x509, State: identity.AuthorityRevoked},
		{ID: "retiring", Kind: x509, State: identity.AuthorityRetiring, ActivatedAt: at(100)},
		{ID: "below", Kind: x509, State: identity.AuthorityRevoked, ActivatedAt: at(200), Roots: [][]byte{{1}}},
		{ID: "active", Kind: x509, State: identity.AuthorityActive, ActivatedAt: at(300)},
		{ID: "key", Kind: jwt, State: identity.AuthorityActive},
	}}
	for _, c := range []struct {
		action string
		issued int64
		want   string
	}{
		{"issue.x509", 99, "root removed"}, {"issue.x509", 101, ""}, {"mint.x509", 201, "revoked"},
		{"issue.x509", 301, ""}, {"issue.jwt", 99, ""},
	} {
		e := &adminv1.Event{Action: c.action, Time: api.TimeToWire(at(c.issued))}
		if got := w.whyWithdrawn(td+"/web", e); got != c.want {
			t.Errorf("%s at %d is marked %q, want %q", c.action, c.issued, got, c.want)
		}
	}
}
