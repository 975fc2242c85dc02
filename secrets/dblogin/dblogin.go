// Package dblogin makes and ends logins in PostgreSQL, MariaDB and MySQL. It keeps no state.
//
// Every step is bounded in time, and every step that ends a login may be repeated. PostgreSQL and MariaDB are sent
// only a verifier of a new password, so their logs cannot hold one. MySQL is sent the password, and masks it in its
// logs. No error holds a password.
package dblogin

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"countersign.io/countersign/internal/text/prose"
)

// The engines.
const (
	PostgreSQL = "postgresql"
	MariaDB    = "mariadb"
	MySQL      = "mysql"
)

const (
	connectTime = 5 * time.Second
	stepTime    = 10 * time.Second
	// idleSeconds is how long the server keeps a silent session. A member that has vanished would otherwise hold its
	// locks and a reserved connection until TCP gives up, which takes hours. Creating a login takes less time.
	idleSeconds = "30"
	// MaxCA bounds Target.CA.
	MaxCA = 512 << 10
	// MaxPassword bounds the broker's password.
	MaxPassword = 1024
	maxRows     = 100_000
	maxReason   = 500
)

// ErrPassword says that the database refused the broker's name or password.
var ErrPassword = errors.New("the database rejected the management account's user name or password")

// ErrTurnedAway says that a PostgreSQL server is running, but rejected the connection for another reason than the
// password.
var ErrTurnedAway = errors.New("the server rejected the connection")

// ErrPowerfulGroup says that Probe or TryLogin found the group too powerful, and nothing else wrong.
var ErrPowerfulGroup = errors.New("the database group has too many privileges")

// powerfulGroup is an ErrPowerfulGroup that names the right.
type powerfulGroup struct{ error }

func (powerfulGroup) Is(target error) bool { return target == ErrPowerfulGroup }

// withFailure adds a failure, if there is one, to err. The result is then no longer an ErrPowerfulGroup.
func withFailure(err, failure error) error {
	if failure == nil {
		return err
	}
	return errors.New(errors.Join(err, failure).Error())
}

var (
	hostPattern = regexp.MustCompile(`^[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9.])?$`)
	idPattern   = regexp.MustCompile(`^[a-z2-7]{26}$`)
)

// Target says where logins are made, and by whom. Its JSON is a stored format.
type Target struct {
	Engine   string `json:"engine"`
	Address  string `json:"address"` // HOST:PORT of the server itself, not of a pool
	Database string `json:"database"`
	User     string `json:"user"`         // the broker: the login that makes the others
	Group    string `json:"group"`        // the role whose rights the logins have
	CA       string `json:"ca,omitempty"` // PEM; empty: the system's roots
	NoTLS    bool   `json:"no_tls,omitempty"`

	// ServerID is the SPIFFE ID that the server must have if it presents an SVID. It needs feature level 11.
	ServerID string `json:"server_id,omitempty"`
	// NeedsID rejects every SVID while ServerID is empty.
	NeedsID bool `json:"-"`
	// NoCleartext keeps the password from a PostgreSQL server that asks for it in clear text inside TLS. Without TLS,
	// it is never sent that way. It needs feature level 11.
	NoCleartext bool `json:"no_cleartext,omitempty"`
}

// Check names everything that is wrong with the target.
func (t Target) Check() error {
	var errs []error
	if t.Engine != PostgreSQL && t.Engine != MariaDB && t.Engine != MySQL {
		errs = append(errs, fmt.Errorf("the engine must be %s, %s or %s", PostgreSQL, MariaDB, MySQL))
	}
	// The address is not quoted, because it may be a URL with a password.
	host, port := t.HostPort()
	if port == 0 || net.ParseIP(host) == nil && (len(host) > 253 || !hostPattern.MatchString(host)) {
		errs = append(errs, errors.New("the address must be HOST:PORT, such as db.example.org:5432"))
	}
	for _, n := range [][2]string{{"database", t.Database}, {"user", t.User}, {"group", t.Group}} {
		if s := n[1]; s == "" || len(s) > 63 || !utf8.ValidString(s) || strings.ContainsFunc(s, unicode.IsControl) {
			errs = append(errs, fmt.Errorf("the %s needs a name of 1 to 63 bytes without control characters", n[0]))
		}
	}
	if t.Group != "" && t.Group == t.User {
		errs = append(errs, errors.New("--group must differ from --user. Temporary database logins inherit the "+
			"--group role, so they would get the management account's privileges"))
	}
	_, err := t.tls()
	return errors.Join(append(errs, err, t.checkServerID())...)
}

// CheckPassword checks the form of the broker's password.
func CheckPassword(p string) error {
	if p == "" || len(p) > MaxPassword || !utf8.ValidString(p) || strings.ContainsFunc(p, unicode.IsControl) {
		return fmt.Errorf("the password must be one line of 1 to %d bytes of UTF-8", MaxPassword)
	}
	return nil
}

// HostPort splits the address. The port is 0 if the address is malformed.
func (t Target) HostPort() (string, uint16) {
	host, p, _ := net.SplitHostPort(t.Address)
	port, err := strconv.ParseUint(p, 10, 16)
	if err != nil {
		return "", 0
	}
	return host, uint16(port)
}

// tls returns nil only if TLS is turned off. There is no mode that encrypts without verifying.
func (t Target) tls() (*tls.Config, error) {
	if t.NoTLS && t.CA != "" {
		return nil, errors.New("a CA certificate cannot be set when TLS is turned off. Remove one of the two settings")
	}
	if t.NoTLS {
		return nil, nil
	}
	host, _ := t.HostPort()
	c := &tls.Config{ServerName: host, MinVersion: tls.VersionTLS12, VerifyConnection: t.verifyServerID}
	if t.CA != "" {
		c.RootCAs = x509.NewCertPool()
		if len(t.CA) > MaxCA {
			return nil, fmt.Errorf("the CA file must be at most %d bytes. Use the cloud provider's CA bundle for one "+
				"region instead of the global bundle", MaxCA)
		}
		if strings.Contains(t.CA, "PRIVATE KEY") || !c.RootCAs.AppendCertsFromPEM([]byte(t.CA)) {
			return nil, fmt.Errorf("the CA file has the wrong content. It must contain at most %d bytes of PEM "+
				"certificates and no private key", MaxCA)
		}
	}
	return c, nil
}

// URL returns what a client needs to connect as a login.
func (t Target) URL(user, password string) string {
	u := url.URL{Scheme: "mysql", User: url.UserPassword(user, password), Host: t.Address, Path: "/" + t.Database}
	if t.Engine == PostgreSQL { // MariaDB's clients do not agree on parameters
		u.Scheme, u.RawQuery = PostgreSQL, "sslmode=verify-full"
		if t.NoTLS {
			u.RawQuery = "sslmode=disable"
		}
	}
	return u.String()
}

// NewID returns a random ID for a login. Only logins with such an ID are ever changed or dropped.
func NewID() string { return strings.ToLower(rand.Text()[:26]) }

// NewPassword returns a password of at least 128 random bits that needs no quoting. The suffix satisfies servers that
// demand every class of character, and makes it 32 bytes long, which ed25519Verifier needs.
func NewPassword() string { return rand.Text()[:26] + "-cs_X9" }

// Username returns the name of a login in its database.
func Username(id string) string { return "cs_" + id }

// Login describes a login to make.
type Login struct {
	Password    string
	Life        time.Duration // after which PostgreSQL refuses the password, by its own clock
	Connections int
}

// creator makes logins, and ender ends them. Their user names need no escaping.
type creator interface {
	// claim MUST mark the session so that endClaim finds it.
	claim(ctx context.Context, user string) error
	create(ctx context.Context, user string, l Login) error
	// probe MUST fail if a login could not be made or ended, and MUST NOT leave one that works.
	probe(ctx context.Context) error
	// canCreate MUST NOT commit any change.
	canCreate(ctx context.Context) error
	// lock MUST NOT wait, and the lock MUST end with the session.
	lock(ctx context.Context) (bool, error)
	setPassword(ctx context.Context, password string) error
}

// limiter changes a login that exists.
type limiter interface {
	limitConnections(ctx context.Context, user string, n int) error
}

// The methods of ender MUST succeed for a login that does not exist.
type ender interface {
	// endClaim MUST return only when no other session has the claim.
	endClaim(ctx context.Context, user string) error
	disable(ctx context.Context, user string) error
	endSessions(ctx context.Context, user string) error
	drop(ctx context.Context, user string) error
	close()
}

// inspector answers questions about logins.
type inspector interface {
	// hasClaim reports whether another session on this server has the claim.
	hasClaim(ctx context.Context, user string) (bool, error)
	// members returns the names of the group's members.
	members(ctx context.Context) ([]string, error)
	// canEnd MUST fail if the broker lacks the right to end one of these logins.
	canEnd(ctx context.Context, users []string) error
	// shortcomings is Session.Warnings.
	shortcomings() []string
	// signIn connects to the database as a login.
	signIn(ctx context.Context, user, password string) error
}

// Session is one connection as the broker. It never connects again, which Claim and Lock rely on. It is not safe for
// concurrent use.
type Session struct {
	engine interface {
		creator
		ender
		keeper
		limiter
		inspector
		advisor
	}
	target  Target
	hidden  []string // passwords, which a server could repeat in an error
	claimed string
}

// Open connects as the broker. It uses nothing of the process's environment or home folder.
func Open(ctx context.Context, t Target, password string) (*Session, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, connectTime)
	defer cancel()
	s := &Session{target: t, hidden: []string{password}}
	var err error
	if t.Engine == PostgreSQL {
		s.engine, err = openPostgres(ctx, t, password)
	} else {
		s.engine, err = openMaria(ctx, t, password)
	}
	wrongID, hasWrongID := errors.AsType[*ServerIDError](err)
	switch {
	case hasWrongID:
		return nil, fmt.Errorf("connecting to %s: %w", t.Address, wrongID)
	case errors.Is(err, ErrPassword):
		return nil, fmt.Errorf("connecting to %s as %s: %w", t.Address, t.User, ErrPassword)
	case pgCode(err) != "":
		return nil, fmt.Errorf("connecting to %s: %w: %s", t.Address, ErrTurnedAway, s.reason(err))
	case err != nil:
		return nil, fmt.Errorf("connecting to %s: %s", t.Address, s.reason(err))
	}
	return s, nil
}

// ActAsGroup makes this session create logins whose sessions begin with the group as their role, so that the group
// owns their objects from the start.
//
// Such a session no longer depends on its login's membership. Only terminating it takes its privileges away, and that
// does not reach a replica. This is why the operator must choose the mode.
func (s *Session) ActAsGroup() error {
	p, ok := s.engine.(*postgres)
	if !ok {
		return errors.ErrUnsupported
	}
	p.asGroup = true
	return nil
}

// Close ends the session, with its claim and its lock.
func (s *Session) Close() { s.engine.close() }

// reason returns an error's text on one short line, without passwords.
func (s *Session) reason(err error) string { return s.printable(err.Error()) }

func (s *Session) printable(text string) string {
	for _, h := range s.hidden {
		if h != "" {
			text = strings.ReplaceAll(text, h, "***")
		}
	}
	text = strings.Join(strings.FieldsFunc(text, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) }), " ")
	return prose.Prefix(text, maxReason)
}

func (s *Session) step(ctx context.Context, what string, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, stepTime)
	defer cancel()
	err := f(ctx)
	if err == nil {
		return nil
	}
	masked := fmt.Errorf("%s: %s", what, s.reason(err))
	if errors.Is(err, ErrPowerfulGroup) {
		return powerfulGroup{masked}
	}
	return masked
}

func (s *Session) stepOn(ctx context.Context, what, id string, f func(context.Context, string) error) error {
	if !idPattern.MatchString(id) {
		return fmt.Errorf("%s %q: invalid lease ID", what, id)
	}
	return s.step(ctx, what+" "+Username(id), func(ctx context.Context) error { return f(ctx, Username(id)) })
}

// Claim makes this session the only one that may create the login. Claim before the login is put on record. Whoever
// then finds the record and calls Drop ends this session first, so a create that is late cannot follow the drop.
func (s *Session) Claim(ctx context.Context, id string) error {
	err := s.stepOn(ctx, "claiming", id, s.engine.claim)
	if err == nil {
		s.claimed = id
	}
	return err
}

// Create makes the claimed login. After an error it may exist, whole or in part.
func (s *Session) Create(ctx context.Context, l Login) error {
	s.hidden = append(s.hidden, l.Password)
	return s.stepOn(ctx, "creating", s.claimed, func(ctx context.Context, user string) error {
		return s.engine.create(ctx, user, l)
	})
}

// Disable takes a login's rights, makes it refuse new sessions, and ends those that it has.
func (s *Session) Disable(ctx context.Context, id string) error {
	return s.shut(ctx, id, s.engine.disable, s.engine.endSessions)
}

func (s *Session) shut(ctx context.Context, id string, disable, end func(context.Context, string) error) error {
	return s.stepOn(ctx, "disabling", id, func(ctx context.Context, user string) error {
		if disable(ctx, user) != nil { // one of its sessions may hold a lock on the login
			if err := errors.Join(end(ctx, user), disable(ctx, user)); err != nil {
				return err
			}
		}
		return end(ctx, user)
	})
}

// Drop removes a disabled login. What it owns goes to the group. It ends sessions again, because one that was just
// starting was not yet listed for Disable. The claim ends only here, because in MariaDB a login can keep taking its
// own. Nobody must learn the password of a login whose create ends after Disable.
func (s *Session) Drop(ctx context.Context, id string) error {
	return s.remove(ctx, id, s.engine.endSessions, s.engine.drop)
}

func (s *Session) remove(ctx context.Context, id string, end, drop func(context.Context, string) error) error {
	return s.stepOn(ctx, "dropping", id, func(ctx context.Context, user string) error {
		if err := s.engine.endClaim(ctx, user); err != nil {
			return err
		}
		if err := end(ctx, user); err != nil {
			return err
		}
		return drop(ctx, user)
	})
}

// Probe tests that the broker has the rights to make and end logins. The error says which to grant. It also refuses a
// group through which a login could outlast its lease. Call Lock first.
func (s *Session) Probe(ctx context.Context) error {
	return s.step(ctx, "testing the management account's privileges", s.engine.probe)
}

// Lock keeps other sessions from changing the broker's password or settings until this one ends.
func (s *Session) Lock(ctx context.Context) error {
	return s.step(ctx, "taking the lock for changes to the management account", func(ctx context.Context) error {
		ok, err := s.engine.lock(ctx)
		if err == nil && !ok {
			return errors.New("another password rotation or settings change is in progress. Try again")
		}
		return err
	})
}

// SetPassword replaces the broker's own password by one from NewPassword. After an error either may count.
func (s *Session) SetPassword(ctx context.Context, password string) error {
	s.hidden = append(s.hidden, password)
	return s.step(ctx, "changing the management account's password", func(ctx context.Context) error {
		return s.engine.setPassword(ctx, password)
	})
}

// untilNone repeats a statement that ends sessions until it finds none. A database ends them in the background.
func untilNone(ctx context.Context, end func() (found bool, err error)) error {
	for wait := 5 * time.Millisecond; ; wait = min(2*wait, time.Second) {
		if found, err := end(); err != nil || !found {
			return err
		}
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return errors.New("timed out waiting for a terminated database session to close")
		}
	}
}
