package dblogin

import (
	"crypto/rand"
	"net"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"

	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	if _, err := scram("password", []byte(rand.Text())); err != nil {
		t.Errorf("making a PostgreSQL verifier: %v", err)
	}
	for name, challenge := range map[string]func(*pgproto3.Backend){
		"MariaDB": nil,
		"MD5":     func(b *pgproto3.Backend) { b.Send(&pgproto3.AuthenticationMD5Password{}) },
		"SCRAM salt": func(b *pgproto3.Backend) {
			b.Send(&pgproto3.AuthenticationSASL{AuthMechanisms: []string{"SCRAM-SHA-256"}})
			b.Flush()
			b.SetAuthType(pgproto3.AuthTypeSASL)
			m, _ := b.Receive()
			_, nonce, _ := strings.Cut(string(m.(*pgproto3.SASLInitialResponse).Data), ",r=")
			b.Send(&pgproto3.AuthenticationSASLContinue{Data: []byte("r=" + nonce + "x,s=c2FsdA==,i=4096")})
		},
	} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		go func() {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			defer conn.Close()
			b := pgproto3.NewBackend(conn, conn)
			b.ReceiveStartupMessage()
			challenge(b)
			b.Flush()
			b.Receive()
		}()
		to := target()
		to.Address, to.NoTLS = l.Addr().String(), true
		if challenge == nil {
			to.Engine = MariaDB
		}
		_, err = Open(t.Context(), to, "s3cret")
		if err == nil || !strings.Contains(err.Error(), name) || !strings.Contains(err.Error(), "fips140=only") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
