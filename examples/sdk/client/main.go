// This client calls one service by mutual TLS. See docs/consumers/languages.md#a-client.
package main

import (
	"context"
	"io"
	"log"
	"net/http"
	"os"

	"countersign.io/countersign/sdk"
)

func main() {
	me, err := sdk.Connect(context.Background(), sdk.Config{ClientOnly: true})
	if err != nil {
		log.Fatal(err)
	}
	defer me.Close()
	conf := me.ClientTLS("spiffe://example.org/ns/shop/sa/api")
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: conf, ForceAttemptHTTP2: true}}
	res, err := client.Get("https://127.0.0.1:8443/")
	if err != nil {
		log.Fatal(err)
	}
	defer res.Body.Close()
	if _, err := io.Copy(os.Stdout, res.Body); err != nil {
		log.Fatal(err)
	}
}
