package secrets

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
)

// The agent tells its member which versions its workloads have, for "countersign secret uses". A follower has what it
// was last sent. That is not so for the program under exec, whose environment never changes, so exec reports for
// itself with the call Hold. Database logins are left out, because they have no versions.

const (
	// startingTime is how long the programs that outlived the last agent need to connect to this one.
	startingTime = 10 * time.Second
	// reportPause is the least time between two reports.
	reportPause = 250 * time.Millisecond
	// unidentifiedBytes is the room in a report for callers without an identity, which any local process can be.
	unidentifiedBytes = 32 << 10
)

type holdStream = grpc.BidiStreamingServer[secretv1.HoldRequest, secretv1.HoldResponse]

// keeper is one call of Hold. Store.mu guards it.
type keeper struct {
	caller caller // zero: it has no identity
	held   []*nodev1.HeldSecret
}

// Hold counts the caller as a holder until it ends the stream. The stream outlasts the caller's identity, because the
// program's environment does too. For the same reason a caller needs none: it may have lost its identity before this
// agent started. The members believe such a caller only if it knows the random ID of a version.
func (s *service) Hold(stream holdStream) error {
	ctx := stream.Context()
	attest, err := s.sockets.Attest(ctx)
	if err != nil {
		return err
	}
	c, err := s.store.identifyHolder(ctx, attest)
	isDenied := errors.Is(err, identity.ErrDenied)
	s.sockets.ChargeMemberCall(ctx, isDenied)
	if err != nil && !isDenied {
		return exact(err)
	}

	k := &keeper{caller: c}
	s.store.addKeeper(k)
	defer s.store.release(k)

	// Recv blocks until this handler returns, and must not hold up an agent that stops.
	ended := make(chan error, 1)
	go func() { ended <- s.receiveHeld(stream, k) }()
	select {
	case err := <-ended:
		return err
	case <-s.store.reportsEnded:
		return exact(fmt.Errorf("%w: the agent is stopping", identity.ErrUnavailable))
	}
}

// identifyHolder is identify for a caller that may have kept a secret from the last agent. See startingLeft.
func (s *Store) identifyHolder(ctx context.Context, attest attestor.Func) (caller, error) {
	s.mu.Lock()
	s.identifying++
	s.mu.Unlock()

	c, err := s.identify(ctx, attest)

	s.mu.Lock()
	defer s.mu.Unlock()
	s.identifying--
	if Passing(undecided(err)) {
		s.undecidedAt = time.Now()
	}
	return c, err
}

// startingLeft returns how much longer an agent that has started must wait for its programs. They cannot be counted
// until they have an identity, so the time begins again while one of them waits for that, as during an outage of the
// members. The first report after the outage would otherwise claim to be complete, and list nobody.
func (s *Store) startingLeft() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.identifying > 0 {
		return startingTime
	}
	return time.Until(s.undecidedAt.Add(startingTime))
}

func (s *service) receiveHeld(stream holdStream, k *keeper) error {
	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := checkHold(req); err != nil {
			return exact(err)
		}
		s.store.hold(k, req.Held)
		if err := stream.Send(&secretv1.HoldResponse{}); err != nil {
			return err
		}
	}
}

func checkHold(req *secretv1.HoldRequest) error {
	if len(req.Held) > MaxNames {
		return fmt.Errorf("%w: the request names %d versions of secrets, but the limit is %d",
			identity.ErrInvalid, len(req.Held), MaxNames)
	}
	for _, h := range req.Held {
		if err := secret.CheckName(h.Name); err != nil {
			return err
		}
		if len(h.VersionId) > secretcopy.MaxVersionID {
			return fmt.Errorf("%w: the ID of a version of secret %s is too long (%d bytes, the limit is %d)",
				identity.ErrInvalid, h.Name, len(h.VersionId), secretcopy.MaxVersionID)
		}
	}
	return nil
}

func (s *Store) addKeeper(k *keeper) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.keepers[k] = struct{}{}
}

func (s *Store) hold(k *keeper, held []*nodev1.HeldSecret) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k.held = nil
	for _, h := range held {
		if !isLogin(h.Name) {
			k.held = append(k.held,
				&nodev1.HeldSecret{Name: h.Name, VersionId: h.VersionId, Version: h.Version, Place: h.Place})
		}
	}
	s.heldChanged.Notify()
}

func (s *Store) release(k *keeper) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.keepers, k)
	s.heldChanged.Notify()
}

// ReportHeld calls report with what the workloads hold, at once and after each change, until ctx ends. That must
// be no later than the sockets close. Call it once.
func (s *Store) ReportHeld(ctx context.Context, report func(*nodev1.HeldSecrets)) error {
	defer close(s.reportsEnded)
	started := time.NewTimer(startingTime)
	defer started.Stop()

	var last *nodev1.HeldSecrets
	for starting := true; ; {
		now := s.heldSecrets()
		now.Starting = starting
		if ctx.Err() != nil { // the callers that a stopping agent has disconnected still have their secrets
			return nil
		}
		if last == nil || !proto.Equal(now, last) {
			report(now)
			last = now
		}

		if !retry.Sleep(ctx, reportPause) {
			return nil
		}
		select {
		case <-s.heldChanged:
		case <-started.C:
			left := s.startingLeft()
			starting = left > 0
			if starting {
				started.Reset(left)
			}
		case <-ctx.Done():
			return nil
		}
	}
}

// heldKey is a HeldSecret without its count.
type heldKey struct {
	name, reader, versionID string
	version                 uint64
	place                   nodev1.HeldSecret_Place
}

func compareHeld(a, b heldKey) int {
	return cmp.Or(cmp.Compare(a.reader, b.reader), cmp.Compare(a.name, b.name), cmp.Compare(a.versionID, b.versionID),
		cmp.Compare(a.version, b.version), cmp.Compare(a.place, b.place))
}

func (s *Store) heldSecrets() *nodev1.HeldSecrets {
	counts := s.countHeld()
	out, size := &nodev1.HeldSecrets{}, 0
	for _, key := range slices.SortedFunc(maps.Keys(counts), compareHeld) {
		h := &nodev1.HeldSecret{
			Name: key.name, SpiffeId: key.reader, VersionId: key.versionID, Version: key.version, Place: key.place,
			Count: counts[key],
		}
		bytes := secretcopy.HeldBytes(h.Name, h.SpiffeId, h.VersionId)

		// Callers without an identity come first. They must not make the report incomplete, which would hold up every
		// rotation.
		if h.SpiffeId == "" && size+bytes > unidentifiedBytes {
			continue
		}
		size += bytes
		if size > secretcopy.MaxHeldBytes {
			out.Truncated = true
			break
		}
		out.Held = append(out.Held, h)
	}
	return out
}

func (s *Store) countHeld() map[heldKey]uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	counts := map[heldKey]uint32{}
	for k := range s.keepers {
		id := ""
		if len(k.caller.ids) > 0 {
			id = k.caller.ids[0]
		}
		for _, h := range k.held {
			// The reader is remembered, because the entry forgets it when the program loses its access.
			if e := s.entries[entryKey{workload: k.caller.key, name: h.Name}]; e != nil && e.grant.reader != "" {
				h.SpiffeId = e.grant.reader
			}
			counts[heldKey{h.Name, cmp.Or(h.SpiffeId, id), h.VersionId, h.Version, h.Place}]++
		}
	}
	for name, entries := range s.followed {
		for e := range entries {
			for f := range e.followers {
				if key, holds := f.holds(e); holds && !isLogin(name) {
					counts[key]++
				}
			}
		}
	}
	return counts
}

// holds says what a follower has of an entry. The caller holds Store.mu.
func (f *follower) holds(e *entry) (_ heldKey, ok bool) {
	i := slices.IndexFunc(f.names, func(n followed) bool { return n.entry == e })
	if i < 0 || f.callsHold {
		return heldKey{}, false
	}

	held := &f.names[i].held
	key := heldKey{name: e.name, reader: cmp.Or(e.grant.reader, f.caller.ids[0])}
	if slices.ContainsFunc(held.uses, (*secretv1.Use).GetVariable) {
		// A variable keeps the value with which its program started, and only the caller knows which that was.
		key.place = nodev1.HeldSecret_PLACE_ENVIRONMENT
		return key, true
	}
	if f.isJob { // it passes the value on to a program, perhaps inside a template, and does not say when or how
		return key, true
	}
	key.versionID = held.receipt.ID
	return key, key.versionID != ""
}
