// This program is a server and a client with mutual TLS by go-spiffe. See docs/consumers/languages.md#go.
package main

import (
	"context"
	"log"
	"net/http"
	"net/http/httputil"
	"net/url"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

func main() {
	source, err := workloadapi.NewX509Source(context.Background())
	if err != nil {
		log.Fatal(err)
	}
	peers := tlsconfig.AuthorizeOneOf(
		spiffeid.RequireFromString("spiffe://example.org/ns/shop/sa/api"),
		spiffeid.RequireFromString("spiffe://partner.example/ns/shop/sa/api"),
	)
	api := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: "127.0.0.1:9443"})
	api.Transport = &http.Transport{TLSClientConfig: tlsconfig.MTLSClientConfig(source, source, peers)}
	server := &http.Server{
		Addr: "127.0.0.1:8443", Handler: api, ReadHeaderTimeout: 30 * time.Second,
		TLSConfig: tlsconfig.MTLSServerConfig(source, source, peers),
	}
	server.TLSConfig.SessionTicketsDisabled = true
	log.Fatal(server.ListenAndServeTLS("", ""))
}
