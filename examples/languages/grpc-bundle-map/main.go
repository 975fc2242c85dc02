// This program is a gRPC server and client that reads a SPIFFE bundle map. See
// docs/consumers/languages.md#grpcs-bundle-map.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log"
	"maps"
	"net"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/tls/certprovider/pemfile"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func main() {
	files, err := pemfile.NewProvider(pemfile.Options{
		CertFile: "/run/web/svid.pem", KeyFile: "/run/web/svid.pem",
		SPIFFEBundleMapFile: "/run/web/bundles.json", RefreshDuration: time.Second, // the default is an hour
	})
	if err != nil {
		log.Fatal(err)
	}
	peers := tlsconfig.AuthorizeOneOf(
		spiffeid.RequireFromString("spiffe://example.org/ns/shop/sa/api"),
		spiffeid.RequireFromString("spiffe://partner.example/ns/shop/sa/api"),
	)
	svid := func(ctx context.Context) (*tls.Certificate, error) {
		m, err := files.KeyMaterial(ctx)
		if err != nil {
			return nil, err
		}
		return &m.Certs[0], nil
	}
	mutual := credentials.NewTLS(&tls.Config{
		GetCertificate: func(h *tls.ClientHelloInfo) (*tls.Certificate, error) { return svid(h.Context()) },
		GetClientCertificate: func(r *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return svid(r.Context())
		},

		SessionTicketsDisabled: true,
		// The next two leave all verification to VerifyPeerCertificate.
		ClientAuth:         tls.RequireAnyClientCert,
		InsecureSkipVerify: true,
		VerifyPeerCertificate: func(chain [][]byte, _ [][]*x509.Certificate) error {
			m, err := files.KeyMaterial(context.Background())
			if err != nil {
				return err
			}
			bundles := spiffebundle.NewSet(slices.Collect(maps.Values(m.SPIFFEBundleMap))...)
			return tlsconfig.VerifyPeerCertificate(bundles, peers)(chain, nil)
		},
	})

	hello := func(_ any, call grpc.ServerStream) error {
		api, err := grpc.NewClient("127.0.0.1:9443", grpc.WithTransportCredentials(mutual))
		if err != nil {
			return err
		}
		defer api.Close()
		var answer wrapperspb.StringValue
		if err := api.Invoke(call.Context(), "/shop.Shop/Hello", wrapperspb.String(""), &answer); err != nil {
			return err
		}
		return call.SendMsg(&answer)
	}
	l, err := net.Listen("tcp", "127.0.0.1:8443")
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(grpc.NewServer(grpc.Creds(mutual), grpc.UnknownServiceHandler(hello)).Serve(l))
}
