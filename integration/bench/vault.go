package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/integration/cluster"
)

// This file runs Vault for the rows that compare with it.

// The verbs are the folder, the API's address and the cluster's address. All else is Vault's default.
const vaultConfig = `disable_mlock = true
api_addr      = "https://%[2]s"
cluster_addr  = "https://%[3]s"
storage "raft" {
  path = "%[1]s"
}
listener "tcp" {
  address         = "%[2]s"
  cluster_address = "%[3]s"
  tls_cert_file   = "%[1]s/tls.pem"
  tls_key_file    = "%[1]s/tls.pem"
}
`

const vaultPolicy = `path "kv/data/shop/*" { capabilities = ["read"] }
path "transit/encrypt/` + transitKey + `" { capabilities = ["update"] }
`

// vault is one unsealed server. Its methods may be called from any goroutine.
type vault struct {
	process      *cluster.Process
	url, version string
	client       *http.Client
	rootToken    string
}

// startVault starts a server, which ends with the stage.
func (s *stage) startVault(ctx context.Context, program string) (*vault, error) {
	dir := filepath.Join(s.c.Dir, "vault")
	address, err := cluster.FreeAddress()
	clusterAddress, clusterErr := cluster.FreeAddress()
	if err := errors.Join(err, clusterErr, os.Mkdir(dir, 0o700)); err != nil {
		return nil, err
	}
	roots, err := writeLoopbackCertificate(filepath.Join(dir, "tls.pem"))
	if err != nil {
		return nil, err
	}
	config := filepath.Join(dir, "vault.hcl")
	if err := os.WriteFile(config, fmt.Appendf(nil, vaultConfig, dir, address, clusterAddress), 0o600); err != nil {
		return nil, err
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return nil, err
	}
	defer log.Close()
	// The callers keep connections of HTTP/1.1, which costs a Go server less than HTTP/2.
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, MaxIdleConnsPerHost: callers}
	s.undo = append(s.undo, transport.CloseIdleConnections)
	v := &vault{
		url: "https://" + address + "/v1/", client: &http.Client{Transport: transport, Timeout: time.Minute},
	}
	if v.process, err = s.c.Start("vault", nil, log, program, "server", "-config", config); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	if err := v.unseal(ctx); err != nil {
		return nil, fmt.Errorf("starting Vault: %w", err)
	}
	return v, v.configure(ctx, filepath.Join(dir, "audit.log"))
}

// writeLoopbackCertificate writes a self-signed certificate for 127.0.0.1 with its key, and returns it as a root.
func writeLoopbackCertificate(file string) (*x509.CertPool, error) {
	key, _, err := cluster.NewKey()
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(24 * time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	private, keyErr := x509.MarshalPKCS8PrivateKey(key)
	if err := errors.Join(err, keyErr); err != nil {
		return nil, err
	}
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(text)
	text = append(text, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})...)
	return roots, os.WriteFile(file, text, 0o600)
}

type object = map[string]any

// unseal returns once the server is the active one.
func (v *vault) unseal(ctx context.Context) error {
	var status struct{ Version string }
	if err := eventually(ctx, 100*time.Millisecond, func() error {
		return v.call(ctx, "", "sys/seal-status", nil, &status)
	}); err != nil {
		return err
	}
	var made struct {
		Keys      []string
		RootToken string `json:"root_token"`
	}
	if err := v.call(ctx, "", "sys/init", object{"secret_shares": 1, "secret_threshold": 1}, &made); err != nil {
		return err
	}
	if len(made.Keys) != 1 {
		return fmt.Errorf("it made %d unseal keys, want 1", len(made.Keys))
	}
	v.version, v.rootToken = status.Version, made.RootToken
	if err := v.call(ctx, "", "sys/unseal", object{"key": made.Keys[0]}, nil); err != nil {
		return err
	}
	return eventually(ctx, 100*time.Millisecond, func() error { return v.call(ctx, "", "sys/health", nil, nil) })
}

func (v *vault) configure(ctx context.Context, auditFile string) error {
	for _, step := range []struct {
		path string
		body object
	}{
		{"sys/audit/file", object{"type": "file", "options": object{"file_path": auditFile}}},
		{"sys/mounts/kv", object{"type": "kv", "options": object{"version": "2"}}},
		{"sys/mounts/transit", object{"type": "transit"}},
		{"transit/keys/" + transitKey, object{}},
		{"sys/policies/acl/shop", object{"policy": vaultPolicy}},
	} {
		if err := v.call(ctx, v.rootToken, step.path, step.body, nil); err != nil {
			return err
		}
	}
	// A new mount of version 2 refuses calls for a moment.
	return eventually(ctx, 100*time.Millisecond, func() error { return v.put(ctx, benchSecret) })
}

var errTooManyRequests = errors.New("too many requests")

// call sends a POST, or a GET if body is nil. answer may be nil.
func (v *vault) call(ctx context.Context, token, path string, body object, answer any) error {
	method, text := http.MethodGet, []byte(nil)
	if body != nil {
		var err error
		if text, err = json.Marshal(body); err != nil {
			return err
		}
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(ctx, method, v.url+path, bytes.NewReader(text))
	if err != nil {
		return err
	}
	if token != "" {
		req.Header.Set("X-Vault-Token", token)
	}
	res, err := v.client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if text, err = io.ReadAll(res.Body); err != nil {
		return err
	}
	if res.StatusCode == http.StatusTooManyRequests {
		return fmt.Errorf("%s %s: %w", method, path, errTooManyRequests)
	}
	if res.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("%s %s at Vault: %s: %s", method, path, res.Status, bytes.TrimSpace(text))
	}
	if answer == nil {
		return nil
	}
	return json.Unmarshal(text, answer)
}

// newToken returns a token with vaultPolicy, as a login does.
func (v *vault) newToken(ctx context.Context) (string, error) {
	var answer struct {
		Auth struct {
			Token string `json:"client_token"`
		}
	}
	err := v.call(ctx, v.rootToken, "auth/token/create-orphan", object{"policies": []string{"shop"}}, &answer)
	return answer.Auth.Token, err
}

func (v *vault) put(ctx context.Context, name string) error {
	value := string(bytes.Repeat([]byte("x"), secretBytes))
	return v.call(ctx, v.rootToken, "kv/data/"+name, object{"data": object{"value": value}}, nil)
}

func (v *vault) read(ctx context.Context, token, name string) error {
	var answer struct {
		Data struct{ Data struct{ Value string } }
	}
	err := v.call(ctx, token, "kv/data/"+name, nil, &answer)
	if err == nil && len(answer.Data.Data.Value) != secretBytes {
		err = fmt.Errorf("no value of %s at Vault", name)
	}
	return err
}

func (v *vault) encrypt(ctx context.Context, token string) error {
	var answer struct{ Data struct{ Ciphertext string } }
	err := v.call(ctx, token, "transit/encrypt/"+transitKey, object{"plaintext": make([]byte, secretBytes)}, &answer)
	if err == nil && answer.Data.Ciphertext == "" {
		err = errors.New("no ciphertext from Vault")
	}
	return err
}
