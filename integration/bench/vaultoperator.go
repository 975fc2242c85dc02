package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"

	authv1 "k8s.io/api/authentication/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/internal/task/retry"
)

const vaultOperatorKey = "vault-operator"

// secretsOperator reads secrets at one member's port for Vault's clients, from one address and one at a time.
type secretsOperator struct {
	port    *vault
	kube    *kubeAPI
	account *corev1.ServiceAccount
}

// vaultOperator measures how long a Kubernetes operator needs to refresh its secrets. The Vault Secrets Operator keeps
// its login. By default, External Secrets requests a token, logs in and logs out for each secret.
func (b *bench) vaultOperator(ctx context.Context, s *stage) error {
	r := b.result(vaultOperatorKey)
	k, err := s.kubeAPIFor(ctx, r)
	if k == nil || err != nil {
		return err
	}
	defer k.close()

	names := make([]string, b.n(1000, 200))
	for i := range names {
		names[i] = fmt.Sprint("shop/operator/", i)
	}
	o, err := s.newSecretsOperator(ctx, k, names)
	if err != nil {
		return err
	}

	for _, way := range []struct {
		sample, text string
		perLogin     int
	}{{"VaultOperatorOneLogin", "one login", len(names)}, {"VaultOperatorLoginEach", "a login for each", 1}} {
		begin := time.Now()
		for some := range slices.Chunk(names, way.perLogin) {
			if err := o.refresh(ctx, some); err != nil {
				return err
			}
		}
		seconds := time.Since(begin).Seconds()
		b.sample(way.sample, len(names), seconds, "s")
		r.add(check{got: seconds, bar: 60 * float64(len(names)) / 1000}, "%.1f s with %s", seconds, way.text)
	}
	return nil
}

func (s *stage) newSecretsOperator(ctx context.Context, k *kubeAPI, names []string) (*secretsOperator, error) {
	port, err := s.openVaultPort(ctx)
	if err != nil {
		return nil, err
	}
	if _, err := s.c.Admin(ctx, "kube", "add", "kube", "--issuer", kubeIssuer, "--jwks-file", k.keysFile(),
		"--kubeconfig", k.admin, "--default-id", "/kube/{k8s:ns}/{k8s:sa}"); err != nil {
		return nil, err
	}

	admin, err := s.secretAdmin(ctx, 0)
	if err != nil {
		return nil, err
	}
	if err := each(ctx, 0, len(names), callers, func(ctx context.Context, i int) error {
		_, err := putSecret(ctx, admin, names[i])
		return err
	}); err != nil {
		return nil, err
	}

	account := &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web"}}
	return &secretsOperator{port, k, account}, errors.Join(k.Create(ctx, account), s.everywhere(ctx))
}

// openVaultPort restarts one member with the port, and returns a client for it.
func (s *stage) openVaultPort(ctx context.Context) (*vault, error) {
	certificate := filepath.Join(s.c.Dir, "vault-api.pem")
	roots, err := writeLoopbackCertificate(certificate)
	address, addressErr := cluster.FreeAddress()
	if err := errors.Join(err, addressErr); err != nil {
		return nil, err
	}

	const member = 2
	file := filepath.Join(s.c.Members[member].Dir, "server.yaml")
	settings, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	settings = fmt.Appendf(settings, "\nvault_api: {listen: %q, cert_file: %q, key_file: %[2]q, kv_mount: kv, "+
		"kube_audiences: {kube: [%q]}, kube_account_tokens: [kube]}\n", address, certificate, kubeIssuer)
	if err := os.WriteFile(file, settings, 0o600); err != nil {
		return nil, err
	}
	if _, _, err := s.restarted(ctx, member); err != nil {
		return nil, err
	}

	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	s.undo = append(s.undo, transport.CloseIdleConnections)
	client := &http.Client{Transport: transport, Timeout: time.Minute}
	return &vault{url: "https://" + address + "/v1/", client: client}, nil
}

// refresh reads secrets with a new login.
func (o *secretsOperator) refresh(ctx context.Context, names []string) error {
	token, err := o.logIn(ctx)
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := o.port.read(ctx, token, name); err != nil {
			return err
		}
	}
	if err := o.port.call(ctx, token, "auth/token/lookup-self", nil, nil); err != nil {
		return err
	}
	return o.port.call(ctx, token, "auth/token/revoke-self", object{}, nil)
}

// logIn repeats a login that exceeds the limit as Vault's Go client does: twice, after a second or more.
func (o *secretsOperator) logIn(ctx context.Context) (string, error) {
	request := &authv1.TokenRequest{Spec: authv1.TokenRequestSpec{ExpirationSeconds: new(int64(600))}}
	if err := o.kube.SubResource("token").Create(ctx, o.account, request); err != nil {
		return "", fmt.Errorf("asking for the operator's token: %w", err)
	}

	var answer struct {
		Auth struct {
			Token string `json:"client_token"`
		}
	}
	for try := 1; ; try++ {
		err := o.port.call(ctx, "", "auth/kubernetes/login", object{"jwt": request.Status.Token}, &answer)
		if !errors.Is(err, errTooManyRequests) || try == 3 || !retry.Sleep(ctx, time.Duration(try)*time.Second) {
			return answer.Auth.Token, err
		}
	}
}
