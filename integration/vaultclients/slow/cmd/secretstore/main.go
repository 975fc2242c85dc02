// Secretstore reads through a SecretStore with the Vault provider of External Secrets, without the operator around it.
//
//	secretstore STORE KEY
//
// STORE is the resource as JSON, and KUBECONFIG has the operator's credentials. A KEY that ends in a slash finds all
// secrets below that path, as dataFrom.find does.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"

	es "github.com/external-secrets/external-secrets/apis/externalsecrets/v1"
	provider "github.com/external-secrets/external-secrets/pkg/provider/vault"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/config"
)

func main() {
	if err := read(context.Background(), os.Args[1], os.Args[2]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func read(ctx context.Context, resource, key string) error {
	var store es.SecretStore
	if err := json.Unmarshal([]byte(resource), &store); err != nil {
		return err
	}
	kube, err := client.New(config.GetConfigOrDie(), client.Options{})
	if err != nil {
		return err
	}

	p := &provider.Provider{NewVaultClient: provider.NewVaultClient}
	c, err := p.NewClient(ctx, &store, kube, store.Namespace)
	if err != nil {
		return err
	}
	if _, err := c.Validate(); err != nil {
		return err
	}

	var values map[string][]byte
	if path, find := strings.CutSuffix(key, "/"); find {
		values, err = c.GetAllSecrets(ctx, es.ExternalSecretFind{Path: &path, Name: &es.FindName{RegExp: ".*"}})
	} else {
		values, err = c.GetSecretMap(ctx, es.ExternalSecretDataRemoteRef{Key: key})
	}
	if err != nil {
		return err
	}

	fmt.Printf("%s\n", values)
	return c.Close(ctx)
}
