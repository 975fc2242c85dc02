package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

// volume is where the CSI volume is mounted.
const volume = "/run/countersign"

// svidFiles reads the volume's files for each handshake.
type svidFiles struct{}

func (svidFiles) GetX509SVID() (*x509svid.SVID, error) {
	for {
		before, _ := os.Readlink(filepath.Join(volume, "..data"))
		svid, err := x509svid.Load(filepath.Join(volume, "svid.pem"), filepath.Join(volume, "key.pem"))
		if after, _ := os.Readlink(filepath.Join(volume, "..data")); err == nil || after == before {
			return svid, err
		}
	}
}

func openSocket() (*workloadapi.X509Source, error) {
	address := workloadapi.WithAddr("unix://" + volume + "/agent.sock")
	return workloadapi.NewX509Source(context.Background(), workloadapi.WithClientOptions(address))
}

// serveMutual completes mutual TLS handshakes with the SVID from the volume's "socket" or from its "files".
func serveMutual(from, address string) error {
	socket, err := openSocket()
	if err != nil {
		return err
	}
	var own x509svid.Source = socket
	if from == "files" {
		own = svidFiles{}
	}
	l, err := tls.Listen("tcp", address, tlsconfig.MTLSServerConfig(own, socket, tlsconfig.AuthorizeAny()))
	if err != nil {
		return err
	}

	for {
		conn, err := l.Accept()
		if err != nil {
			return err
		}
		go func() {
			defer conn.Close()
			fmt.Fprintln(conn, "hello")
		}()
	}
}

// callMutual shakes hands for ever. It reports each failure, and the server's ID at each success.
func callMutual(address string) error {
	socket, err := openSocket()
	if err != nil {
		return err
	}
	config := tlsconfig.MTLSClientConfig(socket, socket, tlsconfig.AuthorizeAny())
	for ; ; time.Sleep(100 * time.Millisecond) {
		if id, err := greeter(address, config); err != nil {
			seen{Event: "failed", Error: err.Error()}.print()
		} else {
			seen{Event: "served", ID: id}.print()
		}
	}
}

// greeter returns the ID of the server that has greeted.
func greeter(address string, config *tls.Config) (string, error) {
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: 15 * time.Second}, "tcp", address, config)
	if err != nil {
		return "", err
	}
	defer conn.Close()

	_ = conn.SetDeadline(time.Now().Add(15 * time.Second))
	if _, err := conn.Read(make([]byte, 1)); err != nil {
		return "", err
	}
	id, err := x509svid.IDFromCert(conn.ConnectionState().PeerCertificates[0])
	return id.String(), err
}
