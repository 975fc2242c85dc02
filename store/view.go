package store

import (
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/entryset"
	"countersign.io/countersign/store/overlap"
	"countersign.io/countersign/store/ruleindex"
)

// view is the decoded state that reads are answered from. Its maps change under Store.mu; the values they hold
// never do.
type view struct {
	revision    uint64
	level       uint32
	agentsFrom  time.Time       // see clusterRecord
	mark        revocation.Mark // likewise
	name        revocation.Cluster
	entries     *entryset.Set
	rules       ruleindex.Index // the applier's: it changes under Store.applying, ahead of the rest
	intentions  *intentionIndex
	policies    secret.Policies
	policyNames *overlap.Index[*secret.Policy]
	agents      map[string]*identity.Agent
	machines    map[machine][]string  // the IDs of agents
	bannedNodes map[kubeNode]struct{} // nodes that have a banned agent
	nodeBans    map[kubeNode]ban      // nodes whose ban covers their other agents too
	nameBans    map[string]ban        // the same, by the common name of agents' certificates
	// downstream entries by SPIFFE ID, latest expiry first; the slices never change
	downstream map[string][]*entryRecord
	admins     map[string][]*identity.Entry // admin entries by SPIFFE ID; the slices never change
	tags       [origin.Tables]origin.Tags   // each is nil until Tagged needs it
	revoked    *revocation.Set              // nil until Revocations needs it
	*trust
	known  *known               // the saved trust; nil once the state has caught up with it
	cached map[kind][]cachedRow // the tables that declare notify, each sorted by key

	longestX509, longestJWT time.Duration // see LongestEntryTTLs

	sum     recordSum
	digests []indexedDigest // of the latest commands, in order
}

func loadView(tx *bbolt.Tx, td spiffeid.TrustDomain) (*view, error) {
	t := state{tx}
	v := &view{
		revision: t.counter(metaApplied), entries: entryset.New(), rules: ruleindex.Index{},
		intentions: newIntentionIndex(), policyNames: overlap.New[*secret.Policy](),
		machines: make(map[machine][]string),
		agents:   make(map[string]*identity.Agent), bannedNodes: make(map[kubeNode]struct{}),
		nodeBans: make(map[kubeNode]ban), nameBans: make(map[string]ban),
		downstream: make(map[string][]*entryRecord), admins: make(map[string][]*identity.Entry),
		cached: make(map[kind][]cachedRow),
	}
	var err error
	if v.level, err = t.level(); err != nil {
		return nil, err
	}
	for _, tb := range tables {
		if err := tb.fill(v, t); err != nil {
			return nil, err
		}
	}
	if err := v.loadDigest(t); err != nil {
		return nil, err
	}
	v.trust, err = loadTrust(t, td, v.level)
	return v, err
}

// without removes the matching elements from m[key]. It copies the slice, because readers may hold it.
func without[T any](m map[string][]T, key string, matches func(T) bool) {
	if rest := slices.DeleteFunc(slices.Clone(m[key]), matches); len(rest) > 0 {
		m[key] = rest
	} else {
		delete(m, key)
	}
}

// apply makes a change visible and returns the notification for watchers.
func (v *view) apply(c change) identity.Change {
	out := identity.Change{
		Revision: c.revision, Agent: c.agent, AgentGone: c.agentGone, Bundle: c.trust != nil && c.level == 0,
		Level: c.level != 0,
	}
	var oldAgent *identity.Agent
	if c.agent != nil {
		oldAgent = v.agents[c.agent.ID]
	}
	var oldAccount *identity.ACMEAccount
	if c.cached == kindACMEAccount {
		oldAccount, _ = acmeTable.find(v, c.row.key)
	}
	switch {
	case c.putEntry != nil:
		out.OldEntry, out.NewEntry = v.removeEntry(c.putEntry.ID), &c.putEntry.Entry
		v.addEntry(c.putEntry)
	case c.deleteEntry != "":
		out.OldEntry = v.removeEntry(c.deleteEntry)
	case c.putIntention != nil:
		out.OldIntention, out.NewIntention = v.intentions.put(c.putIntention), c.putIntention
	case c.deleteIntention != "":
		out.OldIntention = v.intentions.remove(c.deleteIntention)
	case c.secret != "":
		out.Secret = c.secret
	case c.policyGone:
		out.SecretPolicy = c.policy.Prefix
		v.removePolicy(c.policy)
	case c.policy != nil:
		out.SecretPolicy = c.policy.Prefix
		v.putPolicy(c.policy)
	case c.agent != nil && c.agentGone && !c.agent.Banned:
		v.removeAgent(c.agent.ID)
	case c.agent != nil:
		v.putAgent(c.agent)
	case c.cached != 0:
		tableOf(c.cached).updateView(v, c.row, &out)
		if c.cached == kindRevocation {
			v.reviseRevoked(c.row)
		}
	case !c.agentsFrom.IsZero():
		v.agentsFrom = c.agentsFrom
	case c.name != 0:
		v.name = c.name
	case c.level != 0:
		v.level, v.trust = c.level, c.trust
	case c.trust != nil:
		v.trust = c.trust
	}
	if c.mark != 0 {
		v.mark = c.mark
		if v.revoked != nil {
			v.revoked = v.revoked.WithFloor(c.mark)
		}
	}
	v.retag(&out, oldAgent, oldAccount)
	return out
}

// Revision is the log index of the last applied command.
func (s *Store) Revision() uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.revision
}

// Counts is how many records of a kind there are.
type Counts struct{ Entries, Agents, Banned, Intentions, SecretPolicies int }

// Counts counts the records, in time proportional to the number of agents.
func (s *Store) Counts() Counts {
	s.mu.RLock()
	defer s.mu.RUnlock()
	c := Counts{Entries: s.view.entries.Len(), Agents: len(s.view.agents), Intentions: len(s.view.intentions.byID)}
	c.SecretPolicies = s.view.policies.Len()
	for _, a := range s.view.agents {
		if a.Banned {
			c.Banned++
		}
	}
	return c
}

func values[T any](in []*T) []T {
	out := make([]T, len(in))
	for i, v := range in {
		out[i] = *v
	}
	return out
}

// DefaultPage is the page size of listings that ask for none.
const DefaultPage = 500

func pageSize(limit int) int {
	if limit <= 0 {
		return DefaultPage
	}
	return limit
}

// keys lists from the file, which keeps its keys in order. While a command is being applied, the file and the view may
// differ; callers then follow the view.
func (s *Store) keys(k kind, after string, limit int) (page []string, next string) {
	limit = pageSize(limit)
	err := s.db.View(func(tx *bbolt.Tx) error {
		c := state{tx}.table(k).Cursor()
		key, _ := c.Seek([]byte(after))
		if string(key) == after && after != "" {
			key, _ = c.Next()
		}
		for ; key != nil && len(page) < limit; key, _ = c.Next() {
			page = append(page, string(key))
		}
		if key != nil {
			next = page[len(page)-1]
		}
		return nil
	})
	if err != nil { // closed
		return nil, ""
	}
	return page, next
}
