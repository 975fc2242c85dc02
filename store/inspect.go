package store

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
)

// Summary is what a snapshot holds.
type Summary struct {
	TrustDomain string
	Revision    uint64 // the index of the last applied command
	Sequence    uint64 // of the bundle
	Level       uint32 // see Level
	Bytes       int64  // of the snapshot

	Entries      int
	KubeClusters int
	JoinTokens   int
	Agents       int
	Banned       int // of the agents
	Authorities  int
	Members      int
	SealTerms    int
	Foreign      int
	Federations  int
	Intentions   int

	Secrets, SecretPolicies int

	BackupKey string // the fingerprint of the cluster's backup key; empty if it has none
}

// Inspect reads and verifies a whole snapshot in constant memory; an error names the offset. It passes on each
// authority and the record of each transit key. Only Restore detects duplicate entries and join tokens with the same
// ID, which no store writes.
func Inspect(r io.Reader, found func(identity.Authority), transitKey func(*secret.Sealed)) (Summary, error) {
	in := newSnapshotReader(r)
	h, err := in.header()
	if err != nil {
		return Summary{}, fmt.Errorf("inspecting a snapshot: %w", err)
	}
	s := newSummarizer(h)
	if err := in.each(func(k kind, key string, value []byte) error {
		v, err := s.add(k, key, value)
		if record, ok := v.(secretRecord); ok && strings.HasPrefix(key, secret.TransitPrefix) {
			transitKey(record.Sealed())
		}
		if err != nil || k != authorityTable.kind {
			return err
		}
		var a identity.Authority
		if err := json.Unmarshal(value, &a); err != nil {
			return err
		}
		found(a)
		return nil
	}); err != nil {
		return Summary{}, fmt.Errorf("inspecting a snapshot: %w", err)
	}
	out, err := s.done(in.off)
	if err != nil {
		return Summary{}, fmt.Errorf("inspecting a snapshot: %w", err)
	}
	return out, nil
}

// RewriteOptions say how a snapshot becomes the beginning of a restored cluster.
type RewriteOptions struct {
	// Now is the time of the restore. The bundle's sequence is raised to it in Unix microseconds, which exceeds every
	// sequence that the cluster published since the snapshot.
	Now time.Time
	// Revision is the state's new revision. Zero keeps the snapshot's; a lower one is refused.
	Revision uint64
	// TrustDomain, if set, must be that of the snapshot.
	TrustDomain spiffeid.TrustDomain
}

// Rewrite copies a snapshot with a new revision and an unused bundle sequence. It marks every join token as spent,
// because one may have been used after the snapshot. It drops the members' lasting keys, which were lost with their
// folders. It verifies the input as Inspect does; after an error the caller must discard the output. The Summary
// describes the output. From level 6 on, the copy begins an epoch.
func Rewrite(w io.Writer, r io.Reader, o RewriteOptions) (Summary, error) {
	s, err := rewrite(w, r, o)
	if err != nil {
		return Summary{}, fmt.Errorf("rewriting a snapshot: %w", err)
	}
	return s, nil
}

func rewrite(w io.Writer, r io.Reader, o RewriteOptions) (Summary, error) {
	if o.Now.Unix() <= 0 || storable(o.Now.UTC()) != nil {
		return Summary{}, fmt.Errorf("%w: the current time %s is not plausible. Set this machine's clock before you "+
			"restore",
			identity.ErrInvalid, o.Now.Format(time.RFC3339))
	}
	in := newSnapshotReader(r)
	h, err := in.header()
	if err != nil {
		return Summary{}, err
	}
	if !o.TrustDomain.IsZero() && h.trustDomain != o.TrustDomain.Name() {
		return Summary{}, fmt.Errorf("%w: the snapshot belongs to trust domain %q, not %q",
			identity.ErrInvalid, h.trustDomain, o.TrustDomain.Name())
	}
	if o.Revision != 0 && o.Revision < h.revision {
		return Summary{}, fmt.Errorf("%w: cannot restore, because the new revision %d would be lower than the "+
			"snapshot's revision %d. This is probably a bug in Countersign",
			identity.ErrInvalid, o.Revision, h.revision)
	}
	if h.sequence == math.MaxUint64 {
		return Summary{}, fmt.Errorf("%w: the snapshot's bundle sequence number is at its maximum and cannot be "+
			"increased. Restore another snapshot", identity.ErrInvalid)
	}
	s := newSummarizer(h) // checks records by the old revision
	restored := epoch.Epoch{Cause: epoch.Restore, At: o.Now.UTC(), Previous: h.position()}
	h.revision, h.sequence = max(h.revision, o.Revision), max(h.sequence+1, revocation.SequenceAt(o.Now))
	restored.Start = h.position()
	b := bufio.NewWriterSize(w, 1<<16)
	out := newSnapshotWriter(b)
	out.header(h.trustDomain, h.revision, h.sequence)
	err = in.each(func(k kind, key string, value []byte) error {
		v, err := s.add(k, key, value)
		if err != nil {
			return err
		}
		if value, err = v.rewrite(value, o.Now.UTC()); err != nil {
			return err
		}
		if value, err = beginRestoredEpoch(v, value, restored); err != nil {
			return err
		}
		out.record(k, []byte(key), value)
		return out.err
	})
	if out.err != nil {
		return Summary{}, fmt.Errorf("writing at offset %d: %w", out.n, out.err)
	}
	if err != nil {
		return Summary{}, err
	}
	if _, err := s.done(0); err != nil {
		return Summary{}, err
	}
	out.trailer()
	if out.err == nil {
		out.err = b.Flush()
	}
	if out.err != nil {
		return Summary{}, fmt.Errorf("writing at offset %d: %w", out.n, out.err)
	}
	s.Revision, s.Sequence = h.revision, h.sequence
	return s.done(out.n)
}

// summarizer checks and counts records.
type summarizer struct {
	Summary
	recordChecker
}

func newSummarizer(h snapshotHeader) *summarizer {
	return &summarizer{Summary: Summary{TrustDomain: h.trustDomain, Revision: h.revision, Sequence: h.sequence}}
}

func (s *summarizer) add(k kind, key string, value []byte) (anyRecord, error) {
	v, err := s.decode(k, key, value)
	if err != nil {
		return nil, err
	}
	if revision := v.summarize(&s.Summary); revision > s.Revision {
		return nil, fmt.Errorf("the snapshot is inconsistent (a record has revision %d, which is newer than the "+
			"snapshot's revision %d). Use another backup",
			revision, s.Revision)
	}
	return v, nil
}

func (s *summarizer) done(bytes int64) (Summary, error) {
	s.Summary.Level, s.Bytes = max(s.recordChecker.level, 1), bytes
	return s.Summary, s.end()
}
