package store

import (
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/ruleindex"
)

// change describes the effect of a command for the view and its watchers.
type change struct {
	revision uint64

	putEntry    *entryRecord
	deleteEntry string // ID

	putIntention    *identity.Intention
	deleteIntention string // ID

	secret     string // name
	policy     *secret.Policy
	policyGone bool

	agent     *identity.Agent
	agentGone bool // banned (the record stays) or evicted (it does not)

	trust *trust // if not nil, it replaces the view's trust

	cached kind      // when not 0: the cached table in which row changed
	row    cachedRow // without a record: it was removed

	agentsFrom time.Time          // when not zero; see clusterRecord
	name       revocation.Cluster // likewise

	level uint32 // when not 0

	mark revocation.Mark // when not 0; it comes with another change
}

// ApplyBatch applies committed commands in order, all or none, and returns one result per entry. Entries at or
// below AppliedIndex were applied before a restart; their results are nil. It returns fewer results than entries if the
// store stops, either at an unknown command (earlier commands stay applied) or because the disk fails.
func (s *Store) ApplyBatch(entries []raft.Entry) [][]byte {
	s.applying.Lock()
	defer s.applying.Unlock()
	if s.Err() != nil {
		return nil
	}
	b, err := s.applyAll(entries)
	if err != nil {
		s.discard = true
		s.stop(err)
		return nil
	}
	if b.applied > s.applied {
		s.applied = b.applied
		s.publish(b)
	}
	if b.erased {
		s.erased()
		s.erasures.Add(1)
	}
	if b.unknown != nil {
		s.stop(b.unknown)
	}
	return b.results
}

// batch is the outcome of applyAll.
type batch struct {
	results [][]byte
	changes []change
	applied uint64
	sum     recordSum
	digests []indexedDigest
	erased  bool  // see applier
	unknown error // set if an unknown command ended the batch early
}

// applyAll applies the entries up to the first unknown command. After an error reads see none of them.
func (s *Store) applyAll(entries []raft.Entry) (b batch, err error) {
	b = batch{applied: s.applied, results: make([][]byte, 0, len(entries))}
	tx, err := s.db.Begin(true)
	if err != nil {
		return b, fmt.Errorf("beginning a transaction: %w", err)
	}
	a, err := newApplier(tx, s.td, s.view.rules)
	if err != nil {
		return b, errors.Join(err, tx.Rollback())
	}
	defer func() { _ = a.tx.Rollback() }() // does nothing after a commit; applyTransaction replaces a.tx
	a.changes, a.sum = make([]change, 0, len(entries)), s.view.sum
	for _, e := range entries {
		if e.Index <= b.applied {
			b.results = append(b.results, nil)
			continue
		}
		a.before = b.applied
		res, err := a.apply(e)
		if errors.Is(err, errUnknownCommand) {
			b.unknown = fmt.Errorf("cannot apply log entry %d: %w", e.Index, err)
			break
		}
		if err != nil {
			return b, fmt.Errorf("applying log entry %d: %w", e.Index, err)
		}
		b.results, b.applied = append(b.results, res), e.Index
		b.digests = append(b.digests, indexedDigest{e.Index, a.sum.digest(a.state)})
	}
	b.changes, b.erased, b.sum = a.changes, a.erased, a.sum
	if err = a.setCounter(metaApplied, b.applied); err == nil {
		err = a.tx.Commit()
	}
	if err != nil {
		return b, fmt.Errorf("committing up to log entry %d: %w", b.applied, err)
	}
	return b, nil
}

// AppliedIndex is the log index of the last applied command; 0 for an empty store.
func (s *Store) AppliedIndex() (uint64, error) {
	s.applying.Lock()
	defer s.applying.Unlock()
	return s.applied, nil
}

// applier runs the commands of one batch. A command checks everything before it changes anything, so a refused command
// only advances the applied index.
type applier struct {
	state
	td      spiffeid.TrustDomain
	rules   ruleindex.Index // not rolled back with the transaction: the store then stops, and discards its file
	level   uint32          // of the cluster, as of the current command
	index   uint64          // of the current command
	before  uint64          // the index of the command before
	now     time.Time       // by the proposer's clock
	changes []change
	sum     recordSum
	erased  bool // a value or a wrapped key of a secret was removed

	// These are for the steps of a transaction.
	undo           []func() // reverses the changes of rules; nil outside a transaction
	providersBegun uint64   // see newSince
}

func newApplier(tx *bbolt.Tx, td spiffeid.TrustDomain, rules ruleindex.Index) (*applier, error) {
	a := &applier{state: state{tx}, td: td, rules: rules}
	var err error
	if a.level, err = a.state.level(); err != nil {
		return nil, fmt.Errorf("reading the cluster's feature level: %w", err)
	}
	return a, nil
}

func (a *applier) apply(e raft.Entry) ([]byte, error) {
	c, h, err := decode(e.Data)
	if err != nil {
		return nil, err
	}
	a.index, a.now = e.Index, c.Time.UTC()
	v, err := h.apply(a, c)
	if err == nil {
		return success(v)
	}
	if raw, ok := refusal(err); ok {
		return raw, nil
	}
	return nil, err
}

func (a *applier) changed(c change) {
	c.revision = a.index
	a.changes = append(a.changes, c)
}
