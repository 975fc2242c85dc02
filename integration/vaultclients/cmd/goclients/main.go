// Goclients reads from a member with the Go modules of Vault and of OpenBao. Like the other clients of the test, it
// takes Vault's variables from the environment, and prints the password in shop/db and the status for bank/db.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	vault "github.com/hashicorp/vault/api"
	bao "github.com/openbao/openbao/api/v2"
)

func main() {
	if len(os.Args) != 2 || os.Getenv("VAULT_ADDR") == "" {
		fmt.Fprintln(os.Stderr, "usage: VAULT_ADDR=... goclients vault|openbao")
		os.Exit(2)
	}
	read := withVault
	if os.Args[1] == "openbao" {
		read = withOpenBao
	}
	if err := read(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// withVault logs in by certificate, and uses every call that the member serves for static secrets.
func withVault(ctx context.Context) error {
	c, err := vault.NewClient(nil)
	if err != nil {
		return err
	}
	if h, err := c.Sys().HealthWithContext(ctx); err != nil || h.Sealed {
		return fmt.Errorf("health: %+v, %v", h, err)
	}
	login, err := c.Logical().WriteWithContext(ctx, "auth/cert/login", nil)
	if err != nil {
		return err
	}
	c.SetToken(login.Auth.ClientToken)
	if _, err := c.Auth().Token().LookupSelfWithContext(ctx); err != nil {
		return err
	}
	if _, err := c.Auth().Token().RenewSelfWithContext(ctx, 60); err != nil {
		return err
	}
	kv := c.KVv2("secret")
	s, err := kv.Get(ctx, "shop/db")
	if err != nil {
		return err
	}
	if old, err := kv.GetVersion(ctx, "shop/db", 1); err != nil || old.Data["password"] != "old" {
		return fmt.Errorf("reading version 1: %v", err)
	}
	if m, err := kv.GetMetadata(ctx, "shop/db"); err != nil || m.CurrentVersion != s.VersionMetadata.Version {
		return fmt.Errorf("metadata: %+v, %v", m, err)
	}
	if _, err := kv.Get(ctx, "shop/absent"); !errors.Is(err, vault.ErrSecretNotFound) {
		return fmt.Errorf("reading a secret that does not exist: %v", err)
	}
	_, err = kv.Get(ctx, "bank/db")
	var refusal *vault.ResponseError
	if !errors.As(err, &refusal) {
		return fmt.Errorf("reading bank/db: %v", err)
	}
	fmt.Println(s.Data["password"], refusal.StatusCode)
	return c.Auth().Token().RevokeSelfWithContext(ctx, "")
}

// withOpenBao does not log in: its certificate is enough.
func withOpenBao(ctx context.Context) error {
	c, err := bao.NewClient(nil)
	if err != nil {
		return err
	}
	s, err := c.KVv2("secret").Get(ctx, "shop/db")
	if err != nil {
		return err
	}
	_, err = c.KVv2("secret").Get(ctx, "bank/db")
	var refusal *bao.ResponseError
	if !errors.As(err, &refusal) {
		return fmt.Errorf("reading bank/db: %v", err)
	}
	fmt.Println(s.Data["password"], refusal.StatusCode)
	return nil
}
