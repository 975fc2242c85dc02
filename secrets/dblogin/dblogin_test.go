package dblogin

import (
	"encoding/base64"
	"errors"
	"net"
	"net/url"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"
)

func target() Target {
	return Target{Engine: PostgreSQL, Address: "db.example.org:5432", Database: "shop", User: "broker", Group: "app"}
}

func TestCheck(t *testing.T) {
	if err := target().Check(); err != nil {
		t.Fatal(err)
	}
	for name, edit := range map[string]func(*Target){
		"engine":          func(t *Target) { t.Engine = "oracle" },
		"no port":         func(t *Target) { t.Address = "db" },
		"port 0":          func(t *Target) { t.Address = "db:0" },
		"a socket":        func(t *Target) { t.Address = "/run/postgresql:5432" },
		"two hosts":       func(t *Target) { t.Address = "a,b:5432" },
		"a URL":           func(t *Target) { t.Address = "postgres://u:s3cret@db:5432" },
		"NUL":             func(t *Target) { t.Group = "a\x00b" },
		"a long host":     func(t *Target) { t.Address = strings.Repeat("a", 254) + ":5432" },
		"a long name":     func(t *Target) { t.Group = strings.Repeat("a", 64) },
		"broker as group": func(t *Target) { t.Group = t.User },
		"no PEM":          func(t *Target) { t.CA = "s3cret" },
		"CA without TLS":  func(t *Target) { t.CA, t.NoTLS = "x", true },
		"no SPIFFE ID":    func(t *Target) { t.ServerID = "s3cret" },
		"ID without TLS":  func(t *Target) { t.ServerID, t.NoTLS = "spiffe://example.org/db", true },
	} {
		bad := target()
		edit(&bad)
		if err := bad.Check(); err == nil || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestVerifiers(t *testing.T) {
	salt, _ := base64.StdEncoding.DecodeString("W22ZaJ0SNY7soEsUEjb6gQ==") // the example of RFC 7677
	got, err := scram("pencil", salt)
	if want := "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:" +
		"wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="; got != want || err != nil {
		t.Errorf("%s, %v", got, err)
	}
	if got := nativeHash("password"); got != "*2470C0C06DEE42FD1618BB99005ADCA2EC9D1E19" {
		t.Error(got)
	}
}

func TestURL(t *testing.T) {
	odd := target()
	odd.Address, odd.Database = "[::1]:5432", "a?b#c"
	u, err := url.Parse(odd.URL("u", "p"))
	if err != nil || u.Hostname() != "::1" || u.Path != "/a?b#c" || u.RawQuery != "sslmode=verify-full" {
		t.Errorf("%v, %v", u, err)
	}
}

func TestEnvironmentIsIgnored(t *testing.T) {
	for _, name := range strings.Fields(`PGHOST PGPORT PGDATABASE PGUSER PGPASSWORD PGPASSFILE PGAPPNAME PGOPTIONS PGTZ
		PGCONNECT_TIMEOUT PGSSLMODE PGSSLKEY PGSSLCERT PGSSLCERTMODE PGSSLSNI PGSSLROOTCERT PGSSLPASSWORD
		PGSSLNEGOTIATION PGTARGETSESSIONATTRS PGSERVICEFILE PGMINPROTOCOLVERSION PGMAXPROTOCOLVERSION
		PGCHANNELBINDING PGREQUIREAUTH`) {
		t.Setenv(name, "from-env")
	}
	c, err := pgConfig(target(), "given")
	if err != nil {
		t.Fatal(err)
	}
	if c.Host != "db.example.org" || c.Password != "given" || len(c.Fallbacks) > 0 || c.TLSConfig.InsecureSkipVerify ||
		c.RuntimeParams["options"]+c.RuntimeParams["timezone"] != "" {
		t.Errorf("%+v", c)
	}
}

func TestOnlyOurLoginsAreTouched(t *testing.T) {
	s := &Session{engine: &postgres{}} // without a connection, any statement would panic
	for _, id := range []string{"", "admin", strings.Repeat("a", 25) + "'", NewID() + "\n"} {
		if s.Claim(t.Context(), id) == nil || s.Disable(t.Context(), id) == nil || s.Drop(t.Context(), id) == nil {
			t.Errorf("%q was accepted", id)
		}
	}
	if s.Create(t.Context(), Login{}) == nil {
		t.Error("a login was made without a claim")
	}
}

func TestReasonHidesPasswords(t *testing.T) {
	s := &Session{hidden: []string{"s3cret"}}
	got := s.reason(errors.New("near 's3cret'\n\x1b[2J" + strings.Repeat("é", 500)))
	if !strings.HasPrefix(got, "near '***' [2J") || len(got) > maxReason {
		t.Error(got)
	}
}

// The server here has no TLS, and asks for the password in the clear.
func TestPasswordIsNotSentInTheClear(t *testing.T) {
	for _, noTLS := range []bool{false, true} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		sent := make(chan bool, 1)
		go func() {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			defer conn.Close()
			b := pgproto3.NewBackend(conn, conn)
			if first, _ := b.ReceiveStartupMessage(); !noTLS && first != nil {
				conn.Write([]byte("N"))
				b.ReceiveStartupMessage()
			}
			b.Send(&pgproto3.AuthenticationCleartextPassword{})
			b.Flush()
			m, _ := b.Receive()
			_, is := m.(*pgproto3.PasswordMessage)
			sent <- is
		}()
		to := target()
		to.Address, to.NoTLS = l.Addr().String(), noTLS
		if _, err := Open(t.Context(), to, "s3cret"); err == nil || <-sent {
			t.Errorf("without TLS: %v: the password was sent, or the connection made: %v", noTLS, err)
		}
	}
}

func FuzzDangerousGrant(f *testing.F) {
	for grant, dangerous := range map[string]bool{
		"ALL PRIVILEGES ON `shop`.* TO `a`":           false,
		"ALL PRIVILEGES ON `shop%`.* TO `a`":          false,
		"ALL PRIVILEGES ON `my\\_ql`.* TO `a`":        false,
		"SELECT, PROCESS ON *.* TO `a`":               false,
		"`b` TO `a`":                                  false,
		"ALL PRIVILEGES ON `%`.* TO `a`":              true,
		`SELECT, INSERT ON "my_q%".* TO "a"`:          true,
		"UPDATE (`Priv`) ON `mysql`.`global_priv` TO": true,
		"EXECUTE ON PROCEDURE `mysql`.`p` TO `a`":     true,
		"FILE ON *.* TO `a`":                          true,
		"SHOW_ROUTINE,ROLE_ADMIN ON *.* TO `a`":       true,
		"SELECT ON `shop`.* TO `a` WITH GRANT OPTION": true,
		"PROXY ON `root`@`%` TO `a`":                  true,
	} {
		if got := dangerousGrant("GRANT " + grant); (got != "") != dangerous {
			f.Errorf("%s: %q", grant, got)
		}
		f.Add(grant)
	}
	f.Fuzz(func(t *testing.T, text string) {
		dangerousGrant("GRANT " + text)
		if dangerousGrant("GRANT SUPER ON *.* TO "+text) == "" {
			t.Errorf("the grantee %q hides SUPER", text)
		}
	})
}
