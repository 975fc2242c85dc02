package dblogin

import (
	"context"
	"strings"
)

// Advice is something that the operator should know about how a database is set up.
type Advice struct {
	Problem, Remedy string
	// Risk says that a revoked login may not be removed, or that logins get the wrong access. The advice goes away
	// once the remedy is applied.
	Risk bool
	// Fault says that the application is probably failing already or will fail under load, or that a login has kept
	// access that it should have lost.
	Fault bool
	// Wrong says that logins would silently get other data than they should, so a new database must be refused.
	Wrong bool
}

// Text joins the problem and its remedy.
func (a Advice) Text() string {
	return a.Problem + ". " + strings.ToUpper(a.Remedy[:1]) + a.Remedy[1:]
}

// Setup is what Inspect finds.
type Setup struct {
	Advice []Advice
	// Logins has the IDs of the group's logins, even expired ones, whichever cluster made them.
	Logins []string
	// WithoutGroup has the IDs of the server's PostgreSQL logins that are members of no role, whoever made them.
	WithoutGroup []string
}

// advisor examines a server, and changes nothing on it.
type advisor interface {
	inspect(ctx context.Context) (Setup, error)
	// hasCurrentRights reports whether a login has the rights of a new one. It MUST only read.
	hasCurrentRights(ctx context.Context, user string) (bool, error)
	// dependents describes, by user, the objects that fail for good if that login loses its privileges.
	dependents(ctx context.Context) (map[string]string, error)
	// missing is Session.Missing. It MUST NOT take an incomplete answer for the absence of a login.
	missing(ctx context.Context, users []string) ([]string, error)
	// accounts is Session.Accounts, by user. It may describe further users.
	accounts(ctx context.Context, users []string) (map[string]Account, error)
}

// Inspect looks for a set-up in which logins cannot be ended, or in which migrations will fail.
func (s *Session) Inspect(ctx context.Context) (found Setup, err error) {
	err = s.step(ctx, "examining the database's set-up", func(ctx context.Context) (err error) {
		found, err = s.engine.inspect(ctx)
		return err
	})
	return found, err
}

// Definers describes, by ID, the triggers, views, routines and events that run as a login. PostgreSQL has none,
// because its objects are handed over.
func (s *Session) Definers(ctx context.Context) (map[string]string, error) {
	byID := map[string]string{}
	err := s.step(ctx, "looking for objects whose DEFINER is a login", func(ctx context.Context) error {
		byUser, err := s.engine.dependents(ctx)
		for user, objects := range byUser {
			byID[strings.TrimPrefix(user, Username(""))] = s.printable(objects)
		}
		return err
	})
	return byID, err
}

func usersOf(ids []string) []string {
	users := make([]string, len(ids))
	for i, id := range ids {
		users[i] = Username(id)
	}
	return users
}

// idsOf returns the IDs of those users that are logins.
func idsOf(users []string) (ids []string) {
	for _, user := range users {
		if id, ok := strings.CutPrefix(user, Username("")); ok && idPattern.MatchString(id) {
			ids = append(ids, id)
		}
	}
	return ids
}
