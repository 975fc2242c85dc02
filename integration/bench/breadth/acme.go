package breadth

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"

	"golang.org/x/crypto/acme"

	"countersign.io/countersign/integration/cluster"
)

// maxClients is the most that one account can have.
const teamsPerClient, maxClients = 10, 100

// addACMEClients creates an account that needs no challenge, and registers clients with it.
func (in *installation) addACMEClients(ctx context.Context) error {
	out, err := in.output(ctx, fmt.Sprint("acme account create fleet --id $TD/fleet --dns fleet.test ",
		"--challenge none -o json --clients ", maxClients))
	if err != nil {
		return err
	}
	var account struct {
		KeyID string `json:"key_id"`
		Key   string `json:"hmac_key"`
	}
	if err := json.Unmarshal([]byte(out), &account); err != nil {
		return fmt.Errorf("reading the ACME account: %w", err)
	}
	in.binding = &acme.ExternalAccountBinding{KID: account.KeyID}
	if in.binding.Key, err = base64.RawURLEncoding.DecodeString(account.Key); err != nil {
		return fmt.Errorf("reading the ACME account's key: %w", err)
	}

	for range min(in.teams/teamsPerClient, maxClients-1) {
		if _, err := in.newACMEClient(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (in *installation) newACMEClient(ctx context.Context) (*acme.Client, error) {
	key, _, err := cluster.NewKey()
	if err != nil {
		return nil, err
	}
	client := &acme.Client{Key: key, DirectoryURL: in.variables["ACME"] + "/acme/directory", HTTPClient: in.http}
	if _, err := client.Register(ctx, &acme.Account{ExternalAccountBinding: in.binding}, acme.AcceptTOS); err != nil {
		return nil, fmt.Errorf("registering an ACME client: %w", err)
	}
	return client, nil
}

// orderCertificate uses the routes that a client needs for its first certificate.
func orderCertificate(ctx context.Context, in *installation) error {
	client, err := in.newACMEClient(ctx)
	if err != nil {
		return err
	}
	order, err := client.AuthorizeOrder(ctx, acme.DomainIDs("fleet.test"))
	if err != nil {
		return err
	}
	key, _, err := cluster.NewKey()
	if err != nil {
		return err
	}
	request := &x509.CertificateRequest{DNSNames: []string{"fleet.test"}}
	csr, err := x509.CreateCertificateRequest(rand.Reader, request, key)
	if err != nil {
		return err
	}
	_, _, err = client.CreateOrderCert(ctx, order.FinalizeURL, csr, true)
	return err
}
