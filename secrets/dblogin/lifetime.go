package dblogin

import (
	"context"
	"strings"
	"time"
)

// keeper keeps logins, and what they own, working.
type keeper interface {
	// extend MUST fail for a login that does not exist. It MUST neither shorten a login nor unlock one.
	extend(ctx context.Context, user string, life time.Duration) error
	// timeLeft MUST omit the logins whose expiry the server does not keep.
	timeLeft(ctx context.Context) (byUser map[string]time.Duration, err error)
	// lockOut MUST leave the login its rights, and MUST succeed for one that does not exist.
	lockOut(ctx context.Context, user string) error
	// disconnect is like endSessions, but spares the sessions of others that are running the login's routines.
	disconnect(ctx context.Context, user string) error
	retire(ctx context.Context, user string, keepRights bool) (waitsFor string, err error)
	handOverFinished(ctx context.Context) (canCreate bool, err error)
}

// Extend makes a login last for at least life from now, by the database's clock.
func (s *Session) Extend(ctx context.Context, id string, life time.Duration) error {
	return s.stepOn(ctx, "extending", id, func(ctx context.Context, user string) error {
		return s.engine.extend(ctx, user, life)
	})
}

// TimeLeft returns, by ID, how long the group's logins still last by the database's clock. Only PostgreSQL knows that.
func (s *Session) TimeLeft(ctx context.Context) (map[string]time.Duration, error) {
	byID := map[string]time.Duration{}
	err := s.step(ctx, "reading the logins' expiries", func(ctx context.Context) error {
		byUser, err := s.engine.timeLeft(ctx)
		for user, left := range byUser {
			if id, ok := strings.CutPrefix(user, Username("")); ok {
				byID[id] = left
			}
		}
		return err
	})
	return byID, err
}

// LockOut is like Disable, but the login keeps its rights. Its views, triggers and foreign keys run with them.
func (s *Session) LockOut(ctx context.Context, id string) error {
	return s.shut(ctx, id, s.engine.lockOut, s.engine.disconnect)
}

// Retire is like Drop, but leaves a login whose objects cannot be handed over yet, and says what that waits for. Pass
// keepRights after LockOut, and not after Disable.
func (s *Session) Retire(ctx context.Context, id string, keepRights bool) (waitsFor string, err error) {
	end := s.engine.endSessions
	if keepRights {
		end = s.engine.disconnect
	}
	err = s.remove(ctx, id, end, func(ctx context.Context, user string) (err error) {
		waitsFor, err = s.engine.retire(ctx, user, keepRights)
		return err
	})
	return s.printable(waitsFor), err
}

// HandOver gives the group the objects of logins that have finished a migration. It skips those that are in use.
// Unless the logins can create objects, there is no point in repeating it.
func (s *Session) HandOver(ctx context.Context) (canCreate bool, err error) {
	err = s.step(ctx, "transferring the logins' objects to the group", func(ctx context.Context) (err error) {
		canCreate, err = s.engine.handOverFinished(ctx)
		return err
	})
	return canCreate, err
}

// Owners returns the IDs of the logins that have objects to hand over.
func (s *Session) Owners(ctx context.Context) (ids []string, err error) {
	p, ok := s.engine.(*postgres)
	if !ok {
		return nil, nil
	}
	err = s.step(ctx, "listing the logins that own objects", func(ctx context.Context) error {
		users, err := p.owners(ctx, "true", maxRows)
		ids = idsOf(users)
		return err
	})
	return ids, err
}
