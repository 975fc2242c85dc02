package relay

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/api/delta"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	maxRevocationsFile = 256 << 20
	// savePerRecord is the pause after a write of the file, so that a burst of revocations does not keep a core busy.
	savePerRecord = 50 * time.Microsecond
)

var errAnew = errors.New("got a partial list of revocations, but the agent needs the full list because the CA " +
	"cluster was recreated. Reconnecting fixes this automatically")

// revocations holds the revoked SVIDs for the agent and its proxies.
type revocations struct {
	held    atomic.Pointer[delta.Held] // nil: unknown; changed under mu
	changed retry.Broadcast

	mu      sync.Mutex // taken after Relay.mu, and before Link.mu
	anew    bool       // the set is of an earlier cluster, and the next whole delta replaces it
	saving  bool       // a goroutine writes the file
	proxies uint32
	old     map[string]int // how many proxies take no revocations, by their ID
	lacking map[lack]int   // how many proxies cannot use an algorithm
}

type lack struct{ algorithm, id string }

func (v *revocations) set() *revocation.Set {
	if held := v.held.Load(); held != nil {
		return held.Set
	}
	return nil
}

// Revocations implements delta.Source.
func (r *Relay) Revocations() (*delta.Held, <-chan struct{}) {
	changed := r.revocations.changed.Changed()
	return r.revocations.held.Load(), changed
}

// RevocationDigests returns those for the Hello of a new stream.
func (r *Relay) RevocationDigests() []uint64 {
	v := &r.revocations
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.anew {
		return nil
	}
	return v.set().Digests()
}

// forgetRevocations is for a cluster that was made anew. The old one's revisions would cover the new one's SVIDs.
func (r *Relay) forgetRevocations() {
	v := &r.revocations
	v.mu.Lock()
	defer v.mu.Unlock()
	v.anew = v.set().Len() > 0
}

// AddRevocations takes a part of a member's delta, and reports whether the delta is complete. It does not wait for the
// disk, and neither do the proxies. After an error the stream must end.
func (k *Link) AddRevocations(m *nodev1.SyncResponse) (complete bool, _ error) {
	d, err := k.revocations.Add(m.GetRevocations(), time.Now())
	if d == nil {
		return false, err
	}
	r, v := k.relay, &k.relay.revocations
	r.mu.Lock() // for running
	defer r.mu.Unlock()
	v.mu.Lock()
	defer v.mu.Unlock()
	old := v.held.Load()
	next := *cmp.Or(old, &delta.Held{})
	if v.anew {
		if !d.Whole {
			return false, errAnew
		}
		next.Set, next.History, v.anew = nil, next.History+1, false
	}
	next.Set, next.Time = d.Apply(next.Set), d.Time
	if old == nil || old.Set != next.Set {
		v.held.Store(&next)
		v.changed.Notify()
		if r.files.dir != "" && !v.saving && !r.stopping.Load() {
			v.saving = true
			r.running.Go(r.saveRevocations)
		}
	}
	k.enforces = new(m.Revision)
	k.ackRevocations()
	return true, nil
}

// ackRevocations needs revocations.mu. k may be nil.
func (k *Link) ackRevocations() {
	if k == nil || k.enforces == nil {
		return
	}
	v := &k.relay.revocations
	old := slices.Sorted(maps.Keys(v.old))
	lacks := map[string]string{}
	for l := range v.lacking {
		lacks[l.algorithm] = max(lacks[l.algorithm], l.id) // always the same one
	}
	k.post(slot{kind: "revocations"}, &nodev1.SyncRequest{Message: &nodev1.SyncRequest_RevocationsAck{
		RevocationsAck: &nodev1.RevocationsAck{
			Revision: *k.enforces, Proxies: v.proxies, OldProxies: old[:min(len(old), delta.MaxOldProxies)],
			ProxyLacks: lacks,
		},
	}})
}

// CountProxy implements delta.Source.
func (r *Relay) CountProxy(id string, enforces bool) (gone func()) {
	v := &r.revocations
	count := func(n int) {
		v.mu.Lock()
		defer v.mu.Unlock()
		if enforces {
			v.proxies = uint32(int(v.proxies) + n)
		} else if v.old[id] += n; v.old[id] == 0 {
			delete(v.old, id)
		}
		r.link.Load().ackRevocations()
	}
	count(1)
	return sync.OnceFunc(func() { count(-1) })
}

// CountAlgorithms tells members which algorithms a proxy does not list as usable, until gone is called.
func (r *Relay) CountAlgorithms(id string, usable []string) (gone func()) {
	v := &r.revocations
	lacks := slices.DeleteFunc(identity.UsableAlgorithms(), func(alg string) bool {
		return slices.Contains(usable, alg)
	})
	count := func(n int) {
		v.mu.Lock()
		defer v.mu.Unlock()
		for _, alg := range lacks {
			l := lack{alg, id}
			v.lacking[l] += n
			if v.lacking[l] == 0 {
				delete(v.lacking, l)
			}
		}
		if len(lacks) > 0 {
			r.link.Load().ackRevocations()
		}
	}
	count(1)
	return sync.OnceFunc(func() { count(-1) })
}

// saveRevocations writes the file until it is current. A failure leaves the old file, which is better than none.
func (r *Relay) saveRevocations() {
	const failed = "could not write the revocations to the state directory"
	v, save := &r.revocations, r.saveTask("save the revocations", failed+": trying again")
	finished := save.Run(r.ctx, func(ctx context.Context, healthy func()) error {
		for again := true; again; {
			set := v.set()
			if err := r.writeRevocations(set); err != nil {
				return err
			}
			healthy()
			retry.Sleep(ctx, time.Duration(set.Len())*savePerRecord)
			v.mu.Lock()
			again = v.set() != set
			v.saving = again
			v.mu.Unlock()
		}
		return task.ErrFinished
	})
	if finished {
		return
	}
	// The agent is stopping, so this is the last chance to keep the revocations across the restart.
	if err := r.writeRevocations(v.set()); err != nil {
		r.log.Error(failed, "error", err)
	}
}

func (r *Relay) writeRevocations(set *revocation.Set) error {
	if set.Len() == 0 {
		r.files.remove(revocation.FileName)
		return nil
	}
	data, err := set.Encode()
	if err = cmp.Or(err, durable.PrivateDir(r.files.dir)); err != nil {
		return err
	}
	return r.files.write(filepath.Join(r.files.dir, revocation.FileName), data, 0o600)
}

// restoreRevocations takes a missing file for an empty set. After an error they are unknown, so new proxies wait for a
// member.
func (r *Relay) restoreRevocations() error {
	data, err := durable.ReadPrivateFile(filepath.Join(r.files.dir, revocation.FileName), maxRevocationsFile)
	var set *revocation.Set
	if err == nil {
		set, err = revocation.Decode(data)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	r.revocations.held.Store(&delta.Held{Set: set})
	r.revocations.changed.Notify()
	return nil
}
