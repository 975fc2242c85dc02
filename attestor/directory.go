package attestor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/nameservice"
)

// directory finds the names that /etc/passwd and /etc/group lack.
//
// It remembers a name for the process that had it, and never for the number. The name service cannot tell an outage
// from a deleted user, so a running process keeps its name, and with it its identity. But systemd gives a dynamic
// user's number to the next service, so another process with the same number must be looked up again.
type directory struct {
	lookup func(context.Context, nameservice.Database, uint32) (string, error)
	now    func() time.Time
	// known serves a process's next connections. An open connection also keeps the names in its Peer, where
	// short-lived processes cannot evict them.
	known *lru.Cache[process, processNames]
}

// processNames is what the name service has said about one process. It is immutable once it is stored.
type processNames map[nameKey]answer

// answer is the outcome of one lookup.
type answer struct {
	name
	failure error // the name service has never answered this question for the process
}

// failureTTL is how long a process goes without a lookup after one has failed. Each may keep it waiting for seconds.
const failureTTL = 15 * time.Second

func newDirectory(now func() time.Time) (directory, error) {
	known, err := lru.New[process, processNames](maxPrograms)
	if err != nil {
		return directory{}, fmt.Errorf("creating the cache of names from the name service: %w", err)
	}
	return directory{lookup: nameservice.New().Name, now: now, known: known}, nil
}

// addNames completes the findings of a plain process with the names that only the name service has, or with
// identity.UnknownName. For unanswered, see Workload.Unanswered.
func (d directory) addNames(ctx context.Context, p *Peer, place location, s *findings) (unanswered error) {
	var missing []nameKey
	if s.user == "" {
		missing = append(missing, nameKey{id: p.uid})
	}
	if s.group == "" {
		missing = append(missing, nameKey{group: true, id: p.gid})
	}
	for gid, inFile := range s.groups {
		if inFile == "" {
			missing = append(missing, nameKey{group: true, id: gid})
		}
	}
	if len(missing) == 0 {
		return nil
	}

	// The host's directory does not know a container's users, and its outage must not stop every container.
	if inOtherContainer(place.cgroups) {
		return nil
	}
	found := d.namesOf(ctx, p, place.main.process, missing)

	s.user = cmp.Or(s.user, found[nameKey{id: p.uid}].value, identity.UnknownName)
	s.group = cmp.Or(s.group, found[nameKey{group: true, id: p.gid}].value, identity.UnknownName)
	for gid, inFile := range s.groups {
		s.groups[gid] = cmp.Or(inFile, found[nameKey{group: true, id: gid}].value, identity.UnknownName)
	}
	for _, key := range missing {
		unanswered = cmp.Or(unanswered, found[key].failure)
	}
	return unanswered
}

// namesOf returns the names of a process's numbers.
func (d directory) namesOf(ctx context.Context, p *Peer, proc process, keys []nameKey) processNames {
	found := processNames{}
	if cached, ok := d.known.Get(proc); ok {
		maps.Copy(found, cached)
	} else if held := p.names.Load(); held != nil {
		maps.Copy(found, *held)
	}

	d.update(ctx, found, keys)
	d.known.Add(proc, found)
	p.names.Store(&found)
	return found
}

// update looks up the numbers that have no name in found. It asks nothing more after a failure, so that a name service
// that hangs costs one timeout. A process that was once told that a number has no name stays as it is.
func (d directory) update(ctx context.Context, found processNames, keys []nameKey) {
	var failure error
	for _, key := range keys {
		last, asked := found[key]
		ttl := nameTTL
		if last.failure != nil {
			ttl = failureTTL
		}
		isRecent := asked && d.now().Sub(last.at) < ttl
		if last.value != "" || isRecent {
			continue
		}

		var next answer
		if failure == nil {
			next.value, failure = d.ask(ctx, key)
		}
		if !asked || last.failure != nil {
			next.failure = failure
		}
		next.at = d.now()
		found[key] = next
	}
}

// ask returns no name and no error if the name service does not know the number.
func (d directory) ask(ctx context.Context, key nameKey) (string, error) {
	db := nameservice.Users
	if key.group {
		db = nameservice.Groups
	}
	value, err := d.lookup(ctx, db, key.id)
	if err != nil && !errors.Is(err, nameservice.ErrNotFound) {
		return "", fmt.Errorf("%w: cannot look up the name of the caller's user or group: %v. Check the machine's "+
			"connection to its directory", identity.ErrUnavailable, err)
	}
	return value, nil
}
