package sdk_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/sdk"
)

// connect stands for sdk.Connect in a deployed program. Its agent is of another make, and has no intentions.
func connect(id string, c sdk.Config) (*sdk.Workload, func()) {
	a := startAgent()
	c.Socket, c.ID, c.Log = a.socket, id, quiet
	me, err := sdk.Connect(context.Background(), c)
	if err != nil {
		log.Fatal(err)
	}
	return me, func() { me.Close(); a.stop() }
}

func ExampleWorkload_Serve() {
	api, stop := connect(apiID, sdk.Config{AcceptWithoutIntentions: []string{webID}})
	defer stop()
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, "hello", sdk.PeerID(r.Context()))
	})}
	defer server.Close()
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	go api.Serve(server, l)

	web, stop := connect(webID, sdk.Config{ClientOnly: true})
	defer stop()
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: web.ClientTLS(apiID)}}
	res := must(client.Get("https://" + l.Addr().String()))
	defer res.Body.Close()
	io.Copy(os.Stdout, res.Body)
	// Output: hello spiffe://example.org/web
}

func ExampleWorkload_Middleware() {
	api, stop := connect(apiID, sdk.Config{AcceptWithoutIntentions: []string{webID}})
	defer stop()
	router := http.NewServeMux()
	router.HandleFunc("GET /orders/{id}", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, "order", r.PathValue("id"), "for", sdk.PeerID(r.Context()))
	})
	server := &http.Server{}
	defer server.Close()
	guard, secured, err := api.Middleware(server, must(net.Listen("tcp", "127.0.0.1:0")))
	if err != nil {
		log.Fatal(err)
	}
	server.Handler = http.MaxBytesHandler(guard(router), 1<<20) // or router.Use(guard), where a router has that
	go server.Serve(secured)

	web, stop := connect(webID, sdk.Config{ClientOnly: true})
	defer stop()
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: web.ClientTLS(apiID)}}
	res := must(client.Get("https://" + secured.Addr().String() + "/orders/7"))
	defer res.Body.Close()
	io.Copy(os.Stdout, res.Body)
	// Output: order 7 for spiffe://example.org/web
}

func ExampleWorkload_GRPCOptions() {
	api, stop := connect(apiID, sdk.Config{AcceptWithoutIntentions: []string{"spiffe://example.org/*"}})
	defer stop()
	server := grpc.NewServer(api.GRPCOptions()...)
	defer server.Stop()
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(l)

	web, stop := connect(webID, sdk.Config{ClientOnly: true})
	defer stop()
	creds := credentials.NewTLS(web.ClientTLS(apiID))
	conn := must(grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(creds)))
	defer conn.Close()
	fmt.Println(must(grpc_health_v1.NewHealthClient(conn).Check(context.Background(), nil)).Status)
	// Output: SERVING
}
