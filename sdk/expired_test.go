package sdk_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"io"
	"math/big"
	"net/http"
	"net/url"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/sdk"
)

// CheckPeers answers as if the entry of web had been deleted.
func (*meshService) CheckPeers(_ context.Context, req *meshv1.CheckPeersRequest) (*meshv1.CheckPeersResponse, error) {
	withdrawn := slices.DeleteFunc(req.SpiffeIds, func(id string) bool { return id != webID })
	return &meshv1.CheckPeersResponse{Withdrawn: withdrawn}, nil
}

// fromEntry returns an SVID with the stamp of a cluster, and a serial number that says that an entry gave it.
func fromEntry(id string, lifetime time.Duration) tls.Certificate {
	usual := svids().Svids[0] // its key is also the root's
	key := must(x509.ParsePKCS8PrivateKey(usual.X509SvidKey)).(*ecdsa.PrivateKey)
	leaf := &x509.Certificate{
		SerialNumber: new(big.Int).Lsh(big.NewInt(0x40), 19*8), NotAfter: time.Now().Add(lifetime),
		KeyUsage: x509.KeyUsageDigitalSignature, URIs: []*url.URL{must(url.Parse(id))},
		ExtraExtensions: []pkix.Extension{{Id: revocation.StampOID(), Value: revocation.Stamp{Cluster: 7}.Encode()}},
	}
	der := must(x509.CreateCertificate(rand.Reader, leaf, must(x509.ParseCertificate(usual.Bundle)), key.Public(), key))
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

func TestServeCutsAnExpiredCallerWhoseIDIsGone(t *testing.T) {
	t.Parallel()
	usual := svids().Svids[0]
	m := &meshService{sets: make(chan *meshv1.RuleSet, 1), svids: &workload.X509SVIDResponse{
		Svids: []*workload.X509SVID{{
			SpiffeId: apiID, Bundle: usual.Bundle, X509SvidKey: usual.X509SvidKey,
			X509Svid: fromEntry(apiID, time.Hour).Certificate[0],
		}},
	}}
	m.sets <- allowingBoth()
	a := startAgent(m)
	defer a.stop()
	me := must(sdk.Connect(t.Context(), sdk.Config{Socket: a.socket, Log: quiet}))
	defer me.Close()
	address := serve(t, me)

	// open tries longer SVIDs until one lasts through the handshake, which a busy machine may delay.
	open := func(id string) (c *http.Client, stream *http.Response) {
		var err error
		for lifetime := 2 * time.Second; lifetime < time.Minute; lifetime *= 2 {
			svid, conf := fromEntry(id, lifetime), clientTLS(t, id, apiID)
			conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
				return &svid, nil
			}
			c = httpClient(conf, true)
			c.Timeout = 2 * time.Minute
			if stream, err = c.Get(address + "/stream"); err == nil {
				t.Cleanup(func() { stream.Body.Close() })
				return c, stream
			}
		}
		t.Fatalf("%s cannot connect: %v", id, err)
		return nil, nil
	}
	other, _ := open(otherID)
	_, ofWeb := open(webID)

	if _, err := io.ReadAll(ofWeb.Body); err == nil || os.IsTimeout(err) {
		t.Errorf("the stream of the withdrawn ID ended with %v, want it cut", err)
	}
	// An expired SVID cannot connect again, so this call shows that the first connection is still open.
	expect(t, "the caller whose ID is still granted", get(other, address), "200")
}
