// Command meshpod is the program in the pods of the mesh's benchmark. It knows nothing of Countersign.
//
//	meshpod serve                         answers HTTP on port 8080 with 100 bytes
//	meshpod kept|fresh COUNT ADDRESS...   asks each address COUNT times, on one connection or on a new one each time, and
//	                                      prints the microseconds of each request as JSON
//	meshpod touch 1 ADDRESS...            the same as fresh, for addresses at which nothing answers
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"time"
)

func main() {
	var err error
	if len(os.Args) < 4 {
		body := make([]byte, 100)
		err = http.ListenAndServe(":8080",
			http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(body) }))
	} else {
		err = ask(os.Args[1], os.Args[2], os.Args[3:])
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func ask(way, number string, addresses []string) error {
	count, err := strconv.Atoi(number)
	if err != nil {
		return err
	}
	client := http.Client{Timeout: 30 * time.Second, Transport: &http.Transport{DisableKeepAlives: way != "kept"}}
	if way == "touch" {
		client.Timeout = 50 * time.Millisecond
	}
	var took []float64
	for _, address := range addresses {
		for range count {
			began := time.Now()
			answer, err := client.Get("http://" + address + "/")
			if err == nil {
				_, err = io.Copy(io.Discard, answer.Body)
				answer.Body.Close()
			}
			if err != nil && way != "touch" {
				return err
			}
			took = append(took, float64(time.Since(began).Microseconds()))
		}
	}
	return json.NewEncoder(os.Stdout).Encode(took)
}
