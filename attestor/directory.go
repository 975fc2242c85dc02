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
type processNames map[nameKey]name

func newDirectory(now func() time.Time) (directory, error) {
	known, err := lru.New[process, processNames](maxPrograms)
	if err != nil {
		return directory{}, fmt.Errorf("creating the cache of names from the name service: %w", err)
	}
	return directory{lookup: nameservice.New().Name, now: now, known: known}, nil
}

// addNames completes the findings of a plain process with the names that only the name service has.
func (d directory) addNames(ctx context.Context, p *Peer, s *findings) error {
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

	found, err := d.namesOf(ctx, p, missing)
	if err != nil {
		return err
	}

	s.user = cmp.Or(s.user, found[nameKey{id: p.uid}].value)
	s.group = cmp.Or(s.group, found[nameKey{group: true, id: p.gid}].value)
	for gid, inFile := range s.groups {
		s.groups[gid] = cmp.Or(inFile, found[nameKey{group: true, id: gid}].value)
	}
	return nil
}

// namesOf returns the names of a process's numbers.
func (d directory) namesOf(ctx context.Context, p *Peer, keys []nameKey) (processNames, error) {
	// The host's directory does not know a container's users, and its outage must not stop every container.
	if inContainer, err := inOtherContainer(p); inContainer || err != nil {
		return nil, err
	}
	proc, _, err := p.lineage()
	if err != nil {
		return nil, err
	}

	found := processNames{}
	if cached, ok := d.known.Get(proc); ok {
		maps.Copy(found, cached)
	} else if held := p.names.Load(); held != nil {
		maps.Copy(found, *held)
	}

	// The answers before a failure are kept too, so that a caller with many groups gets further at each attempt.
	err = d.update(ctx, found, keys)
	d.known.Add(proc, found)
	p.names.Store(&found)
	return found, err
}

// update looks up the numbers that have no name in found.
//
// If the name service fails, a new process gets an error and not an identity with fewer selectors. A process that has
// been attested without the name stays as it is, because an error would let its SVID expire.
func (d directory) update(ctx context.Context, found processNames, keys []nameKey) error {
	for _, key := range keys {
		last, answered := found[key]
		recentlyAnswered := answered && d.now().Sub(last.at) < nameTTL
		if last.value != "" || recentlyAnswered {
			continue
		}

		db := nameservice.Users
		if key.group {
			db = nameservice.Groups
		}
		value, err := d.lookup(ctx, db, key.id)
		failed := err != nil && !errors.Is(err, nameservice.ErrNotFound)
		if failed && !answered {
			return fmt.Errorf("%w: cannot look up the name of the caller's user or group: %v. Check the machine's "+
				"connection to its directory", identity.ErrUnavailable, err)
		}
		found[key] = name{value, d.now()}
	}
	return nil
}
