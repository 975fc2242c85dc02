// Package dbcreds makes and ends logins in PostgreSQL, MariaDB and MySQL. It keeps no state.
//
// Every step is bounded in time, and every step that ends a login may be repeated. No error holds a password.
//
// This package is kept working, but is not meant for new programs.
package dbcreds

import (
	"context"
	"time"

	"countersign.io/countersign/internal/secrets/dblogin"
)

// The engines.
const (
	PostgreSQL = dblogin.PostgreSQL
	MariaDB    = dblogin.MariaDB
	MySQL      = dblogin.MySQL
)

const (
	// MaxCA bounds Target.CA.
	MaxCA = dblogin.MaxCA
	// MaxPassword bounds the broker's password.
	MaxPassword = dblogin.MaxPassword
)

// ErrPassword says that the database refused the broker's name or password.
var ErrPassword = dblogin.ErrPassword

// ErrPowerfulGroup says that Probe or TryLogin found the group too powerful, and nothing else wrong.
var ErrPowerfulGroup = dblogin.ErrPowerfulGroup

// Target says where logins are made, and by whom.
type Target struct {
	Engine   string `json:"engine"`
	Address  string `json:"address"` // HOST:PORT of the server itself, not of a pool
	Database string `json:"database"`
	User     string `json:"user"`         // the broker: the login that makes the others
	Group    string `json:"group"`        // the role whose rights the logins have
	CA       string `json:"ca,omitempty"` // PEM; empty: the system's roots
	NoTLS    bool   `json:"no_tls,omitempty"`
}

// Check names everything that is wrong with the target.
func (t Target) Check() error { return dblogin.Target(t).Check() }

// HostPort splits the address. The port is 0 if the address is malformed.
func (t Target) HostPort() (string, uint16) { return dblogin.Target(t).HostPort() }

// URL returns what a client needs to connect as a login.
func (t Target) URL(user, password string) string { return dblogin.Target(t).URL(user, password) }

// Login describes a login to make.
type Login struct {
	Password    string
	Life        time.Duration // after which PostgreSQL refuses the password, by its own clock
	Connections int
}

// CheckPassword checks the form of the broker's password.
func CheckPassword(p string) error { return dblogin.CheckPassword(p) }

// NewID returns a random ID for a login. Only logins with such an ID are ever changed or dropped.
func NewID() string { return dblogin.NewID() }

// NewPassword returns a password of at least 128 random bits that needs no quoting.
func NewPassword() string { return dblogin.NewPassword() }

// Username returns the name of a login in its database.
func Username(id string) string { return dblogin.Username(id) }

// Session is one connection as the broker. It never connects again, which Claim and Lock rely on. It is not safe for
// concurrent use.
type Session struct{ inner *dblogin.Session }

// Open connects as the broker. It uses nothing of the process's environment or home directory.
func Open(ctx context.Context, t Target, password string) (*Session, error) {
	inner, err := dblogin.Open(ctx, dblogin.Target(t), password)
	if err != nil {
		return nil, err
	}
	return &Session{inner}, nil
}

// Close ends the session, with its claim and its lock.
func (s *Session) Close() {
	s.inner.Close()
}

// Claim makes this session the only one that may create the login. Claim before the login is put on record. Whoever
// then finds the record and calls Drop ends this session first, so a create that is late cannot follow the drop.
func (s *Session) Claim(ctx context.Context, id string) error {
	return s.inner.Claim(ctx, id)
}

// Create makes the claimed login. After an error it may exist, whole or in part.
func (s *Session) Create(ctx context.Context, l Login) error {
	return s.inner.Create(ctx, dblogin.Login(l))
}

// Disable takes a login's rights, makes it refuse new sessions, and ends those that it has.
func (s *Session) Disable(ctx context.Context, id string) error {
	return s.inner.Disable(ctx, id)
}

// Drop removes a disabled login. What it owns goes to the group. It ends sessions again, because one that was just
// starting was not yet listed for Disable. The claim ends only here, because in MariaDB a login can keep taking its
// own. Nobody must learn the password of a login whose create ends after Disable.
func (s *Session) Drop(ctx context.Context, id string) error {
	return s.inner.Drop(ctx, id)
}

// Probe tests that the broker has the rights to make and end logins. The error says which to grant. It also refuses a
// group through which a login could outlast its lease. Call Lock first.
func (s *Session) Probe(ctx context.Context) error {
	return s.inner.Probe(ctx)
}

// Lock keeps other sessions from changing the broker's password or settings until this one ends.
func (s *Session) Lock(ctx context.Context) error {
	return s.inner.Lock(ctx)
}

// SetPassword replaces the broker's own password by one from NewPassword. After an error either may count.
func (s *Session) SetPassword(ctx context.Context, password string) error {
	return s.inner.SetPassword(ctx, password)
}

// Extend makes a login last for at least life from now, by the database's clock.
func (s *Session) Extend(ctx context.Context, id string, life time.Duration) error {
	return s.inner.Extend(ctx, id, life)
}

// TimeLeft returns, by ID, how long the group's logins still last by the database's clock. Only PostgreSQL knows that.
func (s *Session) TimeLeft(ctx context.Context) (map[string]time.Duration, error) {
	return s.inner.TimeLeft(ctx)
}

// LockOut is like Disable, but the login keeps its rights. Its views, triggers and foreign keys run with them.
func (s *Session) LockOut(ctx context.Context, id string) error {
	return s.inner.LockOut(ctx, id)
}

// Retire is like Drop, but leaves a login whose objects cannot be handed over yet, and says what that waits for. Pass
// keepRights after LockOut, and not after Disable.
func (s *Session) Retire(ctx context.Context, id string, keepRights bool) (waitsFor string, err error) {
	return s.inner.Retire(ctx, id, keepRights)
}

// HandOver gives the group the objects of logins that have finished a migration. It skips those that are in use.
// Unless the logins can create objects, there is no point in repeating it.
func (s *Session) HandOver(ctx context.Context) (canCreate bool, err error) {
	return s.inner.HandOver(ctx)
}

// TryLogin makes a login, connects with it, and drops it. Call Lock first. Nobody learns the password, and the name is
// the same each time, so the next call removes what a crash left.
func (s *Session) TryLogin(ctx context.Context) error {
	return s.inner.TryLogin(ctx)
}

// Warnings names the group's rights and settings that logins do not get, as found by the last Probe or Create.
func (s *Session) Warnings() []string {
	return s.inner.Warnings()
}

// SeesClaim reports whether another session has claimed this ID. If so, both sessions are on the same server.
func (s *Session) SeesClaim(ctx context.Context, id string) (seen bool, err error) {
	return s.inner.SeesClaim(ctx, id)
}

// Logins returns the IDs of the logins that are in the group, whichever cluster made them.
func (s *Session) Logins(ctx context.Context) (ids []string, err error) {
	return s.inner.Logins(ctx)
}

// CanEnd checks that the broker may end these logins, which another broker made. The error says what to grant.
func (s *Session) CanEnd(ctx context.Context, ids []string) error {
	return s.inner.CanEnd(ctx, ids)
}
