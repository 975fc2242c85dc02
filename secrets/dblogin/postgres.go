package dblogin

import (
	"context"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"countersign.io/countersign/internal/keys/fips"
)

// pgBlank overrides everything that the driver would take from the environment or the home folder. With a password it
// reads no password file.
const pgBlank = "host=localhost port=1 user=x password=x dbname=x passfile='' sslmode=disable sslrootcert='' " +
	"sslcert='' sslkey='' sslpassword='' sslcertmode=disable sslnegotiation=postgres connect_timeout=0 " +
	"target_session_attrs=any min_protocol_version=3.0 max_protocol_version=3.0 channel_binding=prefer require_auth=''"

var errCleartext = errors.New("the server asks for the password in clear text, so it was not sent. Use scram-sha-256 " +
	"for the management account in pg_hba.conf. If the server needs the clear text, as for LDAP, add " +
	"--allow-cleartext-password")

type postgres struct {
	conn     *pgconn.PgConn
	target   Target
	password string   // to reach other databases in which a login owns something
	warnings []Advice // set by attributes and warnOfSettings
	asGroup  bool     // see Session.ActAsGroup
}

func pgConfig(t Target, password string) (*pgconn.Config, error) {
	c, err := pgconn.ParseConfig(pgBlank)
	if err != nil { // a service is the one setting that cannot be overridden
		return nil, errors.New("the member's environment names a PostgreSQL service, which is not supported. Unset " +
			"PGSERVICE")
	}
	c.Host, c.Port = t.HostPort()
	c.Database, c.User, c.Password, c.Fallbacks = t.Database, t.User, password, nil
	c.MaxProtocolMessageBodyLen = 1 << 20
	if t.NoTLS || t.NoCleartext {
		c.RequireAuth = "!password" // never in the clear
	}
	// The group may own the database and set its defaults. These win over them, so that the broker neither runs the
	// group's functions nor waits for ever.
	c.RuntimeParams = map[string]string{
		"application_name": "countersign", "search_path": "pg_catalog", "client_encoding": "UTF8", "role": "none",
		"statement_timeout": "8s", "lock_timeout": "2s", "default_transaction_read_only": "off",
	}
	c.TLSConfig, err = t.tls()
	return c, err
}

func openPostgres(ctx context.Context, t Target, password string) (*postgres, error) {
	c, err := pgConfig(t, password)
	if err != nil {
		return nil, err
	}
	conn, err := pgConnect(ctx, c)
	if pgCode(err) == "28P01" {
		return nil, ErrPassword
	}
	if failed, ok := errors.AsType[*pgconn.ConnectError](err); ok {
		err = failed.Unwrap()
	}
	if err != nil && !t.NoTLS && strings.Contains(err.Error(), "server requested password authentication") {
		return nil, errCleartext // the driver has no type for this error
	}
	if err != nil {
		return nil, blameLoginTrigger(err)
	}

	// These cannot be parameters of the connection. A proxy rejects those that it has not been told of, and
	// idle_session_timeout does not exist before PostgreSQL 14.
	p := &postgres{conn: conn, target: t, password: password}
	for _, limit := range []string{
		"idle_in_transaction_session_timeout = '5s'", "idle_session_timeout = '" + idleSeconds + "s'",
	} {
		if err := unlessGone(p.exec(ctx, "SET "+limit)); err != nil {
			p.close()
			return nil, err
		}
	}
	return p, nil
}

// pgConnect connects and logs in. In the strict FIPS mode the driver panics if the server asks for MD5 or sends a
// short SCRAM salt. No option rules out the latter, so the panic is turned into an error.
func pgConnect(ctx context.Context, c *pgconn.Config) (_ *pgconn.PgConn, err error) {
	refusal := fips.Refuse("a login by MD5, or with a SCRAM salt of less than 16 bytes")
	if refusal == nil {
		return pgconn.ConnectConfig(ctx, c)
	}
	var socket net.Conn
	dial := c.DialFunc
	c.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		socket = conn
		return conn, err
	}
	defer func() {
		if p := recover(); p != nil {
			if socket == nil || !strings.Contains(fmt.Sprint(p), "FIPS 140-only") {
				panic(p)
			}
			socket.Close()
			err = refusal
		}
	}()
	return pgconn.ConnectConfig(ctx, c)
}

func pgCode(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

// unlessGone ignores the error about a role or parameter that does not exist.
func unlessGone(err error) error {
	if pgCode(err) == "42704" {
		return nil
	}
	return err
}

func pgQuote(name string) string { return `"` + strings.ReplaceAll(name, `"`, `""`) + `"` }

func (p *postgres) close() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = p.conn.Close(ctx) // it closes the socket in any case
}

// exec runs the statements in one transaction.
func (p *postgres) exec(ctx context.Context, statements ...string) error {
	return blameTrigger(p.conn.Exec(ctx, strings.Join(statements, "; ")).Close())
}

// blameTransaction adds the usual cause to a lock timeout on a role.
func blameTransaction(err error) error {
	if pgCode(err) != pgLockNotAvailable {
		return err
	}
	return fmt.Errorf("%w. Look in pg_stat_activity for an open transaction that has changed or granted a role", err)
}

// column returns the first column of a query's rows.
func (p *postgres) column(ctx context.Context, query string, args ...string) (out []string, err error) {
	var values [][]byte
	for _, a := range args {
		values = append(values, []byte(a))
	}
	rows := p.conn.ExecParams(ctx, query, values, nil, nil, nil)
	for rows.NextRow() && len(rows.Values()) > 0 && len(out) < maxRows {
		out = append(out, string(rows.Values()[0]))
	}
	_, err = rows.Close()
	return out, err
}

func (p *postgres) finds(ctx context.Context, query string, args ...string) (bool, error) {
	rows, err := p.column(ctx, query, args...)
	return len(rows) > 0, err
}

// scram returns the verifier of a password of printable ASCII (RFC 5803).
func scram(password string, salt []byte) (string, error) {
	const rounds = 4096
	salted, err := pbkdf2.Key(sha256.New, password, salt, rounds, sha256.Size)
	key := func(name string) []byte {
		h := hmac.New(sha256.New, salted)
		h.Write([]byte(name))
		return h.Sum(nil)
	}
	stored, text := sha256.Sum256(key("Client Key")), base64.StdEncoding.EncodeToString
	return fmt.Sprintf("SCRAM-SHA-256$%d:%s$%s:%s", rounds, text(salt), text(stored[:]), text(key("Server Key"))), err
}

func (p *postgres) claim(ctx context.Context, user string) error {
	return p.exec(ctx, "SET application_name = '"+user+"'")
}

func (p *postgres) endClaim(ctx context.Context, user string) error {
	return untilNone(ctx, func() (bool, error) {
		return p.finds(ctx, `SELECT pg_terminate_backend(pid) FROM pg_stat_activity
			WHERE application_name = $1 AND usename = session_user AND pid <> pg_backend_pid()`, user)
	})
}

// hasGrantOptions reports whether this is PostgreSQL 16 or later. There a membership can exclude SET ROLE, and
// CREATEROLE reaches only the roles that its holder administers.
func (p *postgres) hasGrantOptions() bool {
	var major int
	_, err := fmt.Sscanf(p.conn.ParameterStatus("server_version"), "%d", &major)
	return err != nil || major >= 16
}

// creation lets the login inherit the group's rights, which PostgreSQL checks at every statement, on replicas too. A
// session that had switched to the group by SET ROLE would keep them after the login is dropped, so only asGroup allows
// that. The broker becomes a member of the login, because only a member may end its sessions and hand over what it
// owns.
func (p *postgres) creation(user, options string) []string {
	role := pgQuote(user)
	join := "GRANT " + pgQuote(p.target.Group) + " TO " + role
	if p.hasGrantOptions() {
		join += fmt.Sprintf(" WITH INHERIT TRUE, SET %t", p.asGroup)
	}
	return []string{"CREATE ROLE " + role + " INHERIT " + options, join, p.managing(user)}
}

// managing makes the broker a member of a login. From PostgreSQL 16 on, the broker needs the ADMIN OPTION too, and gets
// it by creating the login. Earlier versions must be told, or the login could not be ended after pg_upgrade.
func (p *postgres) managing(user string) string {
	if p.hasGrantOptions() {
		return "GRANT " + pgQuote(user) + " TO CURRENT_USER"
	}
	return "GRANT " + pgQuote(user) + " TO CURRENT_USER WITH ADMIN OPTION"
}

// defaults returns the statements that give a new login its default privileges and settings, and the group's settings
// that they try to copy.
func (p *postgres) defaults(ctx context.Context, user string) ([]string, []setting, error) {
	statements, err := p.sharing(ctx, user)
	if err != nil {
		return nil, nil, err
	}
	settings, err := p.loginSettings(ctx)
	if err != nil {
		return nil, nil, err
	}
	return append(statements, p.configuring(user, settings)...), settings, nil
}

func (p *postgres) create(ctx context.Context, user string, l Login) error {
	verifier, err := scram(l.Password, []byte(rand.Text()))
	if err != nil {
		return err
	}
	until, err := p.validUntil(ctx, user, l.Life)
	if err != nil {
		return err
	}
	p.handOverEarly(ctx) // first, because it may change the group's defaults
	options := fmt.Sprintf("LOGIN PASSWORD '%s' %s CONNECTION LIMIT %d", verifier, until, l.Connections)
	attributes, err := p.attributes(ctx)
	if err != nil {
		return err
	}
	defaults, settings, err := p.defaults(ctx, user)
	if err != nil {
		return err
	}
	if err := p.exec(ctx, append(p.creation(user, options+attributes), defaults...)...); err != nil {
		return blameTransaction(err)
	}
	if err := p.warnOfSettings(ctx, user, settings); err != nil {
		return err
	}
	if p.asGroup { // it changes the group's defaults directly
		return nil
	}
	return p.recordDefaults(ctx, user)
}

func (p *postgres) disable(ctx context.Context, user string) error {
	_ = p.handOverObjects(ctx, user, quickly) // its views run with their owner's rights
	// The rights go early, because a login can delay the later steps by holding locks. If this fails, the drop
	// removes them.
	_ = p.exec(ctx, "REVOKE "+pgQuote(p.target.Group)+" FROM "+pgQuote(user))
	return p.lockOut(ctx, user)
}

// inherit gives the broker the rights of a role that it administers, unless it has them. To make a role the owner of a
// schema, it must also be able to switch to it.
func (p *postgres) inherit(ctx context.Context, role string) error {
	switching := "MEMBER"
	if p.hasGrantOptions() {
		switching = "SET"
	}
	lacks, err := p.finds(ctx, `SELECT 1 FROM pg_roles WHERE rolname = $1
		AND NOT (pg_has_role(oid, 'USAGE') AND pg_has_role(oid, $2))`, role, switching)
	if lacks {
		err = unlessGone(p.exec(ctx, "GRANT "+pgQuote(role)+" TO CURRENT_USER"))
	}
	return err
}

func (p *postgres) endSessions(ctx context.Context, user string) error {
	// The broker may have been replaced by another user since the login was made.
	if err := p.inherit(ctx, user); err != nil {
		return err
	}
	err := untilNone(ctx, func() (bool, error) {
		return p.finds(ctx, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = $1", user)
	})
	if err != nil {
		return err
	}
	return p.rollBackRoleChanges(ctx, user)
}

// disconnect has nobody to spare, because PostgreSQL lists a session under the role that connected.
func (p *postgres) disconnect(ctx context.Context, user string) error {
	return p.endSessions(ctx, user)
}

// rollBackRoleChanges rolls back the prepared transactions in which a login of the group has changed a role, such as
// its own password. They outlast their sessions, and their locks would keep the login from being disabled. Other
// prepared transactions stay, because their coordinator may have decided to commit them.
func (p *postgres) rollBackRoleChanges(ctx context.Context, user string) error {
	found := p.conn.ExecParams(ctx, `SELECT DISTINCT x.database, x.owner, quote_literal(x.gid) FROM pg_prepared_xacts x
		JOIN pg_locks own ON own.transactionid = x.transaction AND own.pid IS NULL
		JOIN pg_locks l ON l.virtualtransaction = own.virtualtransaction AND l.pid IS NULL
		WHERE l.relation = 'pg_authid'::regclass AND l.mode = 'RowExclusiveLock' AND (x.owner = $1 OR
			pg_has_role((SELECT oid FROM pg_roles WHERE rolname = $2), x.owner, 'MEMBER')) LIMIT 100`,
		[][]byte{[]byte(user), []byte(p.target.Group)}, nil, nil, nil).Read()
	for _, row := range found.Rows {
		if len(row) != 3 {
			return errors.New("cannot disable the database login, because the PostgreSQL server's list of prepared " +
				"transactions is malformed. Check that the server is compatible with PostgreSQL")
		}
		err := p.inDatabase(ctx, string(row[0]), func(other *postgres) error {
			if err := other.exec(ctx, "SET ROLE "+pgQuote(string(row[1]))); err != nil {
				return err
			}
			return other.exec(ctx, "ROLLBACK PREPARED "+string(row[2]))
		})
		if unlessGone(err) != nil {
			return fmt.Errorf("rolling back the prepared transaction %s: %w", row[2], err)
		}
	}
	return found.Err
}

// inDatabase runs f on a new connection of the broker.
func (p *postgres) inDatabase(ctx context.Context, name string, f func(*postgres) error) error {
	t := p.target
	t.Database = name
	other, err := openPostgres(ctx, t, p.password)
	if err != nil {
		return err
	}
	defer other.close()
	return f(other)
}

// reassignment hands over the login's objects in one database. All that is then left to drop are its privileges.
func (p *postgres) reassignment(user string) string {
	return "REASSIGN OWNED BY " + pgQuote(user) + " TO " + pgQuote(p.target.Group)
}

func (p *postgres) drop(ctx context.Context, user string) error { return p.dropWith(ctx, user) }

// dropWith begins each transaction that locks the login's objects with the statements in first.
func (p *postgres) dropWith(ctx context.Context, user string, first ...string) error {
	if exists, err := p.finds(ctx, "SELECT 1 FROM pg_roles WHERE rolname = $1", user); !exists {
		return err
	}
	// Handing over needs the group's rights. From PostgreSQL 16 on, a broker that has created the group administers
	// it, but inherits those rights only through its live logins.
	if err := p.inherit(ctx, p.target.Group); err != nil {
		return err
	}
	if err := p.handOverDefaults(ctx, user); err != nil {
		return fmt.Errorf("cannot transfer the temporary login's default privileges and settings to the --group "+
			"role: %w", err)
	}

	// Most logins own nothing. DROP OWNED would still run the database's event triggers, which may fail or forbid it.
	dropRole := "DROP ROLE " + pgQuote(user)
	if err := p.exec(ctx, append(slices.Clone(first), dropRole)...); pgCode(err) != pgHasDependents {
		return err
	}

	others, err := p.column(ctx, `SELECT DISTINCT d.datname FROM pg_shdepend s
		JOIN pg_database d ON d.oid = s.dbid JOIN pg_roles r ON r.oid = s.refobjid
		WHERE s.refclassid = 'pg_authid'::regclass AND r.rolname = $1 AND d.datname <> current_database()`, user)
	if err != nil {
		return err
	}
	for _, name := range others {
		err := p.inDatabase(ctx, name, func(other *postgres) error { return other.disown(ctx, user, first) })
		if err != nil {
			return fmt.Errorf("cannot drop the temporary login, because its objects in the database %q could not be "+
				"transferred to the --group role: %w", name, err)
		}
	}
	return p.disown(ctx, user, first, dropRole)
}

// disown leaves the login nothing in this database, and runs the statements in last in the same transaction.
func (p *postgres) disown(ctx context.Context, user string, first []string, last ...string) error {
	if err := p.handOverPolicies(ctx, user, first...); err != nil {
		return fmt.Errorf("cannot transfer the temporary login's row security policies to the --group role: %w", err)
	}
	if err := p.handOverObjects(ctx, user, first...); err != nil {
		return err
	}

	// Unlike the handover, DROP OWNED runs event triggers, so it is left out if it has nothing to remove.
	remains, err := p.finds(ctx, `SELECT 1 FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass
		AND refobjid = (SELECT oid FROM pg_roles WHERE rolname = $1)
		AND dbid IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) LIMIT 1`, user)
	if err != nil {
		return err
	}
	disowning := []string{p.reassignment(user)}
	if remains {
		disowning = append(disowning, "DROP OWNED BY "+pgQuote(user))
	}
	return p.exec(ctx, slices.Concat(first, disowning, last)...)
}

func (p *postgres) probe(ctx context.Context) error {
	group, broker := pgQuote(p.target.Group), pgQuote(p.target.User)
	if exists, err := p.finds(ctx, "SELECT 1 FROM pg_roles WHERE rolname = $1", p.target.Group); err != nil {
		return err
	} else if !exists {
		return fmt.Errorf("the role %s does not exist. Create it (CREATE ROLE %[1]s NOLOGIN), and grant it the "+
			"privileges that the logins need", group)
	}
	attributes, err := p.attributes(ctx)
	if err != nil {
		return err
	}
	groupErr := p.checkGroup(ctx)
	user := Username(NewID())
	steps := append([]string{"BEGIN"}, p.creation(user, "NOLOGIN"+attributes)...)
	// REASSIGN OWNED needs all the privileges that DROP OWNED needs, and runs no event trigger.
	steps = append(steps, p.reassignment(user), "DROP ROLE "+pgQuote(user), "ROLLBACK")
	if err := p.exec(ctx, steps...); groupErr != nil {
		return withFailure(groupErr, err)
	} else if pgCode(err) == "42501" {
		return fmt.Errorf("%w. To give the management account the privileges that it needs, run this SQL: `ALTER "+
			"ROLE %s CREATEROLE INHERIT; GRANT %s TO %[2]s WITH ADMIN OPTION`",
			err, broker, group)
	} else if err != nil {
		return err
	}
	return nil
}

func (p *postgres) lock(ctx context.Context) (bool, error) {
	return p.finds(ctx, "SELECT 1 WHERE pg_try_advisory_lock(hashtext('countersign'), hashtext(session_user))")
}

func (p *postgres) setPassword(ctx context.Context, password string) error {
	verifier, err := scram(password, []byte(rand.Text()))
	if err != nil {
		return err
	}
	return p.exec(ctx, "ALTER ROLE SESSION_USER PASSWORD '"+verifier+"'")
}
