package backups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/backup"
)

const (
	backupTimeFormat = "20060102T150405Z"
	backupSuffix     = ".backup"
	// keepTriggered is how many triggered backups stay, unless fewer scheduled ones do. A few are enough, because the
	// next scheduled backup has all their keys.
	keepTriggered = 3
)

// kind says why a backup was made. Its value is the end of the backup's name.
//
// Each kind is counted on its own. Otherwise a few rotations in a row would push out all the older backups, and anyone
// who may rotate a transit key could do that on purpose.
type kind string

const (
	kindScheduled kind = backupSuffix
	kindTriggered kind = "-keys" + backupSuffix // see Schedule.Require
)

// dated is a backup under this member's name.
type dated struct {
	name string
	at   time.Time
	kind kind
}

func (s *Schedule) backupAt(at time.Time, k kind) dated {
	return dated{"countersign-" + s.member + "-" + at.UTC().Format(backupTimeFormat) + string(k), at, k}
}

// parseName parses only this member's backup names. The directory may also hold other files and other members' backups.
func (s *Schedule) parseName(name string) (dated, bool) {
	rest := strings.TrimPrefix(name, "countersign-"+s.member+"-")
	for _, k := range []kind{kindScheduled, kindTriggered} {
		at, err := time.Parse(backupTimeFormat, strings.TrimSuffix(rest, string(k)))
		if b := s.backupAt(at, k); err == nil && b.name == name {
			return b, true
		}
	}
	return dated{}, false
}

// listComplete lists the backups that have their final name, oldest first. The data directory lists only those in own.
func (s *Schedule) listComplete(ctx context.Context) (own, others []dated, err error) {
	names, err := s.at.list(ctx)
	if err != nil {
		return nil, nil, err
	}
	owned := setOf(s.owner.Owned.Names)
	for _, name := range names {
		switch b, ok := s.parseName(name); {
		case ok && owned[name]:
			own = append(own, b)
		case ok:
			others = append(others, b)
		}
	}
	slices.SortFunc(own, byTime)
	slices.SortFunc(others, byTime)
	return own, others, nil
}

func byTime(a, b dated) int { return a.at.Compare(b.at) }

func ofKind(list []dated, k kind) []dated {
	return slices.DeleteFunc(slices.Clone(list), func(b dated) bool { return b.kind != k })
}

// retain removes those of the member's own backups that the one just made has replaced.
func (s *Schedule) retain(ctx context.Context, made dated) error {
	own, _, err := s.listComplete(ctx)
	if err != nil {
		return err
	}
	surplus := s.surplus(ctx, ofKind(own, made.kind), made)
	if made.kind == kindScheduled && len(surplus) > 0 {
		surplus = append(surplus, s.outdated(ctx, own, surplus, made)...)
	}

	var removed []dated
	var errs []error
	for _, b := range surplus {
		if err := s.at.remove(ctx, b.name); err != nil {
			errs = append(errs, fmt.Errorf("removing an old backup: %w", err))
			continue
		}
		removed = append(removed, b)
		s.log.Info("old backup removed", "file", s.at.Path(b.name))
	}
	s.forget(removed, own)
	return errors.Join(errs...)
}

// surplus chooses the backups to remove. It keeps the newest confirmed backups up to the configured number, and fills
// the remaining room with unconfirmed ones, so these never push out a confirmed one. It always keeps the backup just
// made. It also keeps backups with a higher revision than that one. The member's state was then rolled back, as in a
// recovery, and those backups may be the only copy of what was lost.
func (s *Schedule) surplus(ctx context.Context, list []dated, made dated) []dated {
	keep := s.keep
	if made.kind == kindTriggered {
		keep = min(keep, keepTriggered)
	}
	if len(list) <= keep {
		return nil
	}
	headers, err := s.headers(ctx, list)
	if err != nil {
		s.log.Warn("some backups cannot be read, so no old backups were deleted; cleanup is retried after the next "+
			"backup",
			"error", err)
		return nil
	}

	var lost, confirmed, unconfirmed []dated // the oldest first
	// All others were made earlier. One with a later date comes from a wrong clock and would never expire, so it counts
	// as the oldest.
	for _, later := range []bool{true, false} {
		for _, b := range list {
			switch h := headers[b.name]; {
			case b.at.After(made.at) != later:
			case h.Revision > headers[made.name].Revision:
				lost = append(lost, b)
			case h.Confirmed:
				confirmed = append(confirmed, b)
			default:
				unconfirmed = append(unconfirmed, b)
			}
		}
	}
	if len(lost) > 0 {
		s.log.Warn("earlier backups have newer data than this member, and are kept until it catches up; check "+
			"whether its data directory was rolled back",
			"newest", s.at.Path(lost[len(lost)-1].name))
	}

	room := max(keep-len(confirmed), 0)
	if slices.ContainsFunc(unconfirmed, func(b dated) bool { return b.name == made.name }) {
		room = max(room, 1)
	}
	return slices.Concat(allButLast(lost, keep), allButLast(confirmed, keep), allButLast(unconfirmed, room))
}

// outdated chooses the triggered backups that are older than all the scheduled ones that stay, and that the backup just
// made supersedes. Keys may not change for years, and a destroyed secret must not live on in a backup for that long.
func (s *Schedule) outdated(ctx context.Context, own, surplus []dated, made dated) []dated {
	going := setOf(namesOf(surplus))
	oldest := slices.IndexFunc(own, func(b dated) bool { return b.kind == kindScheduled && !going[b.name] })
	older := ofKind(own[:max(oldest, 0)], kindTriggered)
	headers, err := s.headers(ctx, append(slices.Clone(older), made))
	if err != nil || !headers[made.name].Confirmed {
		return nil
	}
	saved := headers[made.name].Revision
	return slices.DeleteFunc(older, func(b dated) bool { return headers[b.name].Revision > saved })
}

// headers returns the backups' headers by name. It reads each only once, as there may be thousands. An error means that
// a bucket did not answer; it is then unknown which backups are safe to remove.
func (s *Schedule) headers(ctx context.Context, list []dated) (map[string]backup.Header, error) {
	out := make(map[string]backup.Header, len(list))
	for _, b := range list {
		h, ok := s.read[b.name]
		if !ok {
			var err error
			h, err = HeaderOf(ctx, s.at, b.name)
			if errors.Is(err, identity.ErrUnavailable) {
				return nil, err
			}
			if err == nil {
				s.read[b.name] = h
			}
		}
		out[b.name] = h
	}
	return out, nil
}

// allButLast returns list without its last keep elements.
func allButLast[T any](list []T, keep int) []T { return list[:max(len(list)-keep, 0)] }
