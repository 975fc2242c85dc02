package rollout

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
)

// history holds the authorities that have signed, oldest first.
type history struct {
	Records
	signers []identity.Authority
}

func (h history) Authorities() []identity.Authority { return h.signers }

func TestWhoHoldsAKeptRoot(t *testing.T) {
	hour := func(n int) time.Time { return time.Date(2026, 1, 1, n, 0, 0, 0, time.UTC) }
	for _, c := range []struct {
		name string
		// Each letter is the root of one authority, and the last authority is prepared. Authority n, counted from 1,
		// has the sequence 10n, and begins to sign in hour n.
		roots string
		agent identity.Agent
		party livesvids.Party
		want  bool
	}{
		{name: "there is no other root", roots: "aaa", want: true},
		{name: "the root is new", roots: "aab", party: livesvids.Party{Sequence: 29, Seen: hour(9)}},
		{name: "nothing is known", roots: "abbb"},
		{name: "it acknowledged the root", roots: "abbb", party: livesvids.Party{Sequence: 20}, want: true},
		{name: "it left before the root came", roots: "abbb", party: livesvids.Party{Sequence: 19, Seen: hour(1)}},
		{name: "its stream may have been dead", roots: "abbb", party: livesvids.Party{Seen: hour(2).Add(time.Second)}},
		{name: "it was connected later", roots: "abbb", party: livesvids.Party{Seen: hour(3)}, want: true},
		{name: "its record shows that", roots: "abbb", agent: identity.Agent{SeenAt: hour(3)}, want: true},
		{name: "it joined later", roots: "abbb", agent: identity.Agent{AttestedAt: hour(3)}, want: true},
		{name: "it joined earlier", roots: "abbb", agent: identity.Agent{AttestedAt: hour(1), SeenAt: hour(1)}},
		{name: "it left before the root returned", roots: "abaa", party: livesvids.Party{Sequence: 25}},
	} {
		var all []identity.Authority
		for i, root := range []byte(c.roots) {
			all = append(all, identity.Authority{
				Kind: identity.AuthorityX509, State: identity.AuthorityRevoked, Roots: [][]byte{{root}},
				Sequence: uint64(10 * (i + 1)), ActivatedAt: hour(i + 1), RetiredAt: hour(i + 2),
			})
		}
		last := len(all) - 1
		all[last-1].State, all[last-1].RetiredAt = identity.AuthorityActive, time.Time{}

		l := &List{Records: history{signers: all[:last]}}
		if got := l.KeptRoot(&all[last]).HeldBy(c.agent, c.party); got != c.want {
			t.Errorf("%s: the agent holds the root = %t, want %t", c.name, got, c.want)
		}
	}
}
