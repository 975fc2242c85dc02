package dblogin

import (
	"context"
	"crypto/ed25519"
	"crypto/sha1"
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"

	"github.com/go-sql-driver/mysql"

	"countersign.io/countersign/internal/keys/fips"
)

// maria serves MariaDB and MySQL.
type maria struct {
	pool    *sql.DB
	conn    *sql.Conn
	target  Target
	isMySQL bool

	warnings []string          // set by copyPrivileges
	definers map[string]string // their objects, by login; nil: not read since the last login was locked
}

func openMaria(ctx context.Context, t Target, password string) (_ *maria, err error) {
	if err := fips.Refuse("MariaDB or MySQL, whose protocol uses SHA-1"); err != nil {
		return nil, err
	}
	c := mysql.NewConfig()
	// The broker selects no database, because it needs no rights in one.
	c.Net, c.Addr, c.User, c.Passwd, c.Logger = "tcp", t.Address, t.User, password, &mysql.NopLogger{}
	c.ReadTimeout, c.WriteTimeout = stepTime, stepTime
	c.Params = map[string]string{"lock_wait_timeout": "2", "wait_timeout": idleSeconds}
	if c.TLS, err = t.tls(); err != nil {
		return nil, err
	}
	connector, err := mysql.NewConnector(c)
	if err != nil {
		return nil, err
	}
	m := &maria{pool: sql.OpenDB(connector), target: t}
	if m.conn, err = m.pool.Conn(ctx); err != nil {
		if _ = m.pool.Close(); mariaCode(err) == 1045 {
			return nil, ErrPassword
		}
		return nil, err
	}
	// Only MariaDB has this variable. The version string is less reliable, because providers change it.
	err = m.exec(ctx, "SET max_statement_time = 8")
	if m.isMySQL = mariaCode(err) == 1193; err != nil && !m.isMySQL {
		m.close()
		return nil, err
	}
	return m, nil
}

func mariaCode(err error) uint16 {
	if e, ok := errors.AsType[*mysql.MySQLError](err); ok {
		return e.Number
	}
	return 0
}

func mariaQuote(name string) string { return "`" + strings.ReplaceAll(name, "`", "``") + "`" }

func account(user string) string { return mariaQuote(user) + "@`%`" }

// nativeHash is what mysql_native_password stores. It has no salt, which a random password does not need.
func nativeHash(password string) string {
	once := sha1.Sum([]byte(password))
	return fmt.Sprintf("*%X", sha1.Sum(once[:]))
}

// ed25519Verifier is what MariaDB's ed25519 plugin stores: the public key whose seed is the password.
func ed25519Verifier(password string) (string, error) {
	if len(password) != ed25519.SeedSize {
		return "", fmt.Errorf("a password for ed25519 needs %d bytes", ed25519.SeedSize)
	}
	return base64.RawStdEncoding.EncodeToString(ed25519.NewKeyFromSeed([]byte(password))[ed25519.SeedSize:]), nil
}

// passwordLiteral quotes a password from NewPassword. No other string can leave the quotes, in any SQL mode.
func passwordLiteral(password string) string {
	return "'" + strings.NewReplacer(`'`, `''`, `\`, `\\`).Replace(password) + "'"
}

func (m *maria) close() {
	_ = m.conn.Close() // neither has anything to flush
	_ = m.pool.Close()
}

func (m *maria) exec(ctx context.Context, statements ...string) error {
	for _, s := range statements {
		if _, err := m.conn.ExecContext(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

// number returns the one value of a query, and 0 for NULL.
func (m *maria) number(ctx context.Context, query string) (int64, error) {
	var n sql.NullInt64
	err := m.conn.QueryRowContext(ctx, query).Scan(&n)
	return n.Int64, err
}

func (m *maria) claim(ctx context.Context, user string) error {
	got, err := m.number(ctx, "SELECT GET_LOCK('"+user+"', 0)")
	if err == nil && got != 1 {
		return errors.New("another database session holds the lock for this database login. Try again")
	}
	return err
}

func (m *maria) endClaim(ctx context.Context, user string) error {
	return untilNone(ctx, func() (bool, error) {
		holder, err := m.number(ctx, "SELECT NULLIF(IS_USED_LOCK('"+user+"'), CONNECTION_ID())")
		if holder == 0 {
			return false, err
		}
		return true, m.kill(ctx, holder)
	})
}

func (m *maria) kill(ctx context.Context, session int64) error {
	if err := m.exec(ctx, fmt.Sprintf("KILL CONNECTION %d", session)); mariaCode(err) != 1094 { // it has just gone
		return err
	}
	return nil
}

func (m *maria) creation(user, password, options string) []string {
	group, secret, preposition := mariaQuote(m.target.Group), passwordLiteral(password), " TO "
	if !m.isMySQL {
		secret, preposition = "PASSWORD '"+nativeHash(password)+"'", " FOR "
	}
	return []string{
		"CREATE USER " + account(user) + " IDENTIFIED BY " + secret + " " + options,
		"GRANT " + group + " TO " + account(user),
		"SET DEFAULT ROLE " + group + preposition + account(user),
	}
}

// create sets no expiry. MariaDB counts it in days, and lets the holder of an expired password choose another.
func (m *maria) create(ctx context.Context, user string, l Login) error {
	require := "SSL"
	if m.target.NoTLS {
		require = "NONE"
	}
	options := fmt.Sprintf("REQUIRE %s WITH MAX_USER_CONNECTIONS %d", require, l.Connections)
	if err := m.exec(ctx, m.creation(user, l.Password, options)...); err != nil {
		return err
	}
	return m.copyPrivileges(ctx, user)
}

func (m *maria) disable(ctx context.Context, user string) error {
	if err := m.lockOut(ctx, user); err != nil {
		return err
	}
	_ = m.revokeRights(ctx, user) // it may not exist; retire and drop make up for a failure
	return nil
}

func (m *maria) lockOut(ctx context.Context, user string) error {
	m.definers = nil
	err := m.exec(ctx, "ALTER USER IF EXISTS "+account(user)+" ACCOUNT LOCK")
	if m.isMySQL && mariaCode(err) == 1819 { // MySQL validates the empty password of an account that does not exist
		if n, err := m.number(ctx, "SELECT COUNT(*) FROM mysql.user WHERE User = '"+user+"'"); n == 0 {
			return err
		}
	}
	return err
}

func (m *maria) drop(ctx context.Context, user string) error {
	err := m.exec(ctx, "DROP USER IF EXISTS "+account(user))
	if m.isMySQL && mariaCode(err) == mysqlAccountIsInUse {
		return fmt.Errorf("the login is locked, but MySQL cannot drop it while it is the DEFINER of a view, trigger, "+
			"routine or event. Give those objects a permanent DEFINER: %w",
			err)
	}
	return err
}

// column returns the rows of a query that has one column.
func (m *maria) column(ctx context.Context, query string, args ...any) (all []string, _ error) {
	rows, err := m.conn.QueryContext(ctx, query, args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	for size := 0; rows.Next(); {
		var value string
		if err := rows.Scan(&value); err != nil {
			return nil, err
		}
		if size += len(value); size > 4<<20 || len(all) == maxRows {
			return nil, errors.New("the database's response is too long")
		}
		all = append(all, value)
	}
	return all, rows.Err()
}

func (m *maria) lock(ctx context.Context) (bool, error) {
	got, err := m.number(ctx, "SELECT GET_LOCK('countersign', 0)")
	return got == 1, err
}

// setPassword does not use ALTER USER CURRENT_USER(), after which MariaDB 10.11 refuses the new password.
func (m *maria) setPassword(ctx context.Context, password string) error {
	if m.isMySQL {
		return m.exec(ctx, "SET PASSWORD = "+passwordLiteral(password))
	}
	definition, err := m.column(ctx, "SHOW CREATE USER")
	if err != nil {
		return err
	}
	if strings.Contains(strings.Join(definition, ""), " ed25519 USING ") {
		verifier, err := ed25519Verifier(password)
		if err != nil {
			return err
		}
		return m.exec(ctx, "SET PASSWORD = '"+verifier+"'")
	}
	return m.exec(ctx, "SET PASSWORD = '"+nativeHash(password)+"'")
}
