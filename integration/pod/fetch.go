package main

import (
	"context"
	"net"
	"os"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

// fetch asks for one kind of SVID again and again, each time on a new connection and without a retry. It prints the
// event "svid" or "error" for each request, and "away" while nothing listens on the socket.
func fetch(kind string) {
	socket := strings.TrimPrefix(os.Getenv("SPIFFE_ENDPOINT_SOCKET"), "unix://")
	for range time.Tick(50 * time.Millisecond) {
		conn, err := net.Dial("unix", socket)
		if err != nil {
			seen{Event: "away"}.print()
			continue
		}
		conn.Close()

		if id, err := fetchOnce(kind); err != nil {
			seen{Event: "error", Error: err.Error()}.print()
		} else {
			seen{Event: "svid", ID: id}.print()
		}
	}
}

func fetchOnce(kind string) (id string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	if kind == "jwt" {
		svid, err := workloadapi.FetchJWTSVID(ctx, jwtsvid.Params{Audience: "billing"})
		if err != nil {
			return "", err
		}
		return svid.ID.String(), nil
	}

	svid, err := workloadapi.FetchX509SVID(ctx)
	if err != nil {
		return "", err
	}
	return svid.ID.String(), nil
}
