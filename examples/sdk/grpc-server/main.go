// This gRPC server accepts the callers that the intentions allow. See docs/consumers/languages.md#a-grpc-server.
package main

import (
	"context"
	"log"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/sdk"
)

func main() {
	me, err := sdk.Connect(context.Background(), sdk.Config{})
	if err != nil {
		log.Fatal(err)
	}
	l, err := net.Listen("tcp", ":9443")
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer(me.GRPCOptions()...)
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	log.Fatal(server.Serve(l))
}
