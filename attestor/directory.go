package attestor

import (
	"context"
	"errors"
	"fmt"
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
	known  *lru.Cache[directoryKey, name]
}

type directoryKey struct {
	process process
	db      nameservice.Database
	id      uint32
}

func newDirectory(now func() time.Time) (directory, error) {
	known, err := lru.New[directoryKey, name](2 * maxPrograms) // a user and a group for each process
	if err != nil {
		return directory{}, fmt.Errorf("creating the cache of names from the name service: %w", err)
	}
	return directory{lookup: nameservice.New().Name, now: now, known: known}, nil
}

// name returns the name of a process's user or group, or "" if it has none. If the name service fails, the caller gets
// an error and not an identity with fewer selectors.
func (d directory) name(ctx context.Context, p *Peer, db nameservice.Database, id uint32) (string, error) {
	proc, _, err := p.lineage()
	if err != nil {
		return "", err
	}
	key := directoryKey{proc, db, id}
	if known, ok := d.known.Get(key); ok && (known.value != "" || d.now().Sub(known.at) < nameTTL) {
		return known.value, nil
	}

	value, err := d.lookup(ctx, db, id)
	if err != nil && !errors.Is(err, nameservice.ErrNotFound) {
		return "", fmt.Errorf("%w: cannot look up the name of the caller's user or group: %v. Check the machine's "+
			"connection to its directory", identity.ErrUnavailable, err)
	}
	d.known.Add(key, name{value, d.now()})
	return value, nil
}

// addNames completes the findings of a plain process with the names that only the name service has.
func (d directory) addNames(ctx context.Context, p *Peer, s *findings) (err error) {
	if s.user == "" {
		if s.user, err = d.name(ctx, p, nameservice.Users, p.uid); err != nil {
			return err
		}
	}
	if s.group == "" {
		if s.group, err = d.name(ctx, p, nameservice.Groups, p.gid); err != nil {
			return err
		}
	}
	for gid, inFile := range s.groups {
		if inFile != "" {
			continue
		}
		if s.groups[gid], err = d.name(ctx, p, nameservice.Groups, gid); err != nil {
			return err
		}
	}
	return nil
}
