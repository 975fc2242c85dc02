// This HTTP server accepts the callers that the intentions allow. See docs/consumers/languages.md#an-http-server.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/http"

	"countersign.io/countersign/sdk"
)

func main() {
	me, err := sdk.Connect(context.Background(), sdk.Config{})
	if err != nil {
		log.Fatal(err)
	}
	l, err := net.Listen("tcp", ":8443")
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, "hello", sdk.PeerID(r.Context()))
	})
	log.Fatal(me.Serve(&http.Server{}, l))
}
