package dblogin

import (
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"
)

// serveOldPostgres serves one session and returns its statements. Like PgBouncer, it rejects the idle timeouts as
// startup parameters. Like PostgreSQL 13, it does not know idle_session_timeout.
func serveOldPostgres(l net.Listener) (statements []string) {
	conn, err := l.Accept()
	if err != nil {
		return nil
	}
	defer conn.Close()

	b := pgproto3.NewBackend(conn, conn)
	first, _ := b.ReceiveStartupMessage()
	startup, ok := first.(*pgproto3.StartupMessage)
	if !ok {
		return nil
	}
	for name := range startup.Parameters {
		if strings.HasPrefix(name, "idle_") {
			return nil
		}
	}

	b.Send(&pgproto3.AuthenticationOk{})
	for {
		b.Send(&pgproto3.ReadyForQuery{TxStatus: 'I'})
		b.Flush()
		message, _ := b.Receive()
		query, ok := message.(*pgproto3.Query)
		if !ok {
			return statements
		}

		statements = append(statements, query.String)
		if strings.Contains(query.String, "idle_session_timeout") {
			b.Send(&pgproto3.ErrorResponse{Severity: "ERROR", Code: "42704"})
		} else {
			b.Send(&pgproto3.CommandComplete{CommandTag: []byte("SET")})
		}
	}
}

func TestIdleTimeoutsAreSetAfterConnecting(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	statements := make(chan []string, 1)
	go func() { statements <- serveOldPostgres(l) }()

	to := target()
	to.Address, to.NoTLS = l.Addr().String(), true
	p, err := openPostgres(t.Context(), to, "s3cret")
	if err != nil {
		t.Fatal(err)
	}
	p.close()

	// In a single query, the second statement's failure would undo the first.
	want := []string{"SET idle_in_transaction_session_timeout = '5s'", "SET idle_session_timeout = '30s'"}
	if got := <-statements; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
