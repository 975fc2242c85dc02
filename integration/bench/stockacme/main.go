// Command stockacme is the peer in the benchmark of ACME. It is a program of its own because it needs Badger, which the
// project's build tags leave out.
//
//	stockacme DIR ADDRESS HTTP01-PORT
package main

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"strconv"
	"syscall"

	"github.com/go-chi/chi/v5"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"
	acmedb "github.com/smallstep/certificates/acme/db/nosql"
	"github.com/smallstep/certificates/authority"
	"github.com/smallstep/certificates/authority/config"
	"github.com/smallstep/certificates/authority/provisioner"
	"github.com/smallstep/certificates/db"
	"github.com/smallstep/nosql"
	"go.step.sm/crypto/minica"
)

func main() {
	if len(os.Args) != 4 {
		fmt.Fprintln(os.Stderr, "usage: stockacme DIR ADDRESS HTTP01-PORT")
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	err := serve(ctx, os.Args[1], os.Args[2], os.Args[3])
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "stockacme:", err)
		os.Exit(1)
	}
}

// serve serves ACME as step-ca does after "step ca init --acme", without its request log: smallstep's
// authority, handlers and challenge client, a P-256 intermediate, and Badger in dir.
func serve(ctx context.Context, dir, address, httpPort string) (err error) {
	if acme.InsecurePortHTTP01, err = strconv.Atoi(httpPort); err != nil {
		return err
	}
	ca, err := minica.New()
	if err != nil {
		return err
	}
	auth, err := authority.NewEmbedded(authority.WithConfig(&config.Config{
		DB: &db.Config{Type: "badgerv2", DataSource: dir},
		AuthorityConfig: &config.AuthConfig{
			Provisioners: provisioner.List{&provisioner.ACME{Type: "ACME", Name: "acme"}},
		},
	}), authority.WithX509RootCerts(ca.Root), authority.WithX509Signer(ca.Intermediate, ca.Signer))
	if err != nil {
		return err
	}
	store, err := acmedb.New(auth.GetDatabase().(nosql.DB))
	if err != nil {
		return err
	}
	base := authority.NewContext(ctx, auth)
	base = acme.NewContext(base, store, acme.NewClient(), acme.NewLinker(address, "acme"), nil)
	router := chi.NewRouter()
	router.Route("/acme", func(r chi.Router) { acmeapi.Route(r) })
	server := &httptest.Server{
		Config: &http.Server{Handler: router, BaseContext: func(net.Listener) context.Context { return base }},
	}
	if server.Listener, err = net.Listen("tcp", address); err != nil {
		return err
	}
	server.StartTLS()
	<-ctx.Done()
	server.Close()
	return auth.Shutdown()
}
