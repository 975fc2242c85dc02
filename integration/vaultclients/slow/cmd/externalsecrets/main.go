// Externalsecrets reads from a member with the Vault provider of External Secrets, without the operator around it. It
// takes Vault's variables from the environment, and prints the password in shop/db and the status for bank/db.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	es "github.com/external-secrets/external-secrets/apis/externalsecrets/v1"
	esmeta "github.com/external-secrets/external-secrets/apis/meta/v1"
	provider "github.com/external-secrets/external-secrets/pkg/provider/vault"
	vault "github.com/hashicorp/vault/api"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

func main() {
	if err := read(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// oneSecret stands in for the API server. It has the Secret with the JWT-SVID.
type oneSecret struct{ client.Client }

func (oneSecret) Get(_ context.Context, _ client.ObjectKey, into client.Object, _ ...client.GetOption) error {
	into.(*core.Secret).Data = map[string][]byte{"jwt": []byte(os.Getenv("JWT_SVID"))}
	return nil
}

func read(ctx context.Context) error {
	ca, err := os.ReadFile(os.Getenv("VAULT_CACERT"))
	if err != nil || os.Getenv("VAULT_ADDR") == "" {
		return errors.New("set VAULT_ADDR, VAULT_CACERT and JWT_SVID")
	}
	mount := "secret"
	spec := &es.VaultProvider{
		Server: os.Getenv("VAULT_ADDR"), Path: &mount, Version: es.VaultKVStoreV2, CABundle: ca,
		Auth: &es.VaultAuth{Jwt: &es.VaultJwtAuth{
			Path: "jwt", Role: "any", SecretRef: &esmeta.SecretKeySelector{Name: "svid", Key: "jwt"},
		}},
	}
	store := &es.SecretStore{
		ObjectMeta: meta.ObjectMeta{Name: "countersign", Namespace: "shop"},
		Spec:       es.SecretStoreSpec{Provider: &es.SecretStoreProvider{Vault: spec}},
	}
	p := &provider.Provider{NewVaultClient: provider.NewVaultClient}
	c, err := p.NewClient(ctx, store, oneSecret{}, "shop")
	if err != nil {
		return err
	}
	if _, err := c.Validate(); err != nil {
		return err
	}
	password, err := c.GetSecret(ctx, es.ExternalSecretDataRemoteRef{Key: "shop/db", Property: "password"})
	if err != nil {
		return err
	}
	_, err = c.GetSecret(ctx, es.ExternalSecretDataRemoteRef{Key: "bank/db"})
	var refusal *vault.ResponseError
	if !errors.As(err, &refusal) {
		return fmt.Errorf("reading bank/db: %v", err)
	}
	fmt.Println(string(password), refusal.StatusCode)
	return c.Close(ctx)
}
