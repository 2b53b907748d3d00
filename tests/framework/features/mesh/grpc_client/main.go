// Makes one call for each line of the input, and prints its reply or error. A line has a target, and optionally a header.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	_ "google.golang.org/grpc/xds"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func main() {
	channels := map[string]*grpc.ClientConn{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		if channels[words[0]] == nil {
			channel, err := grpc.NewClient(words[0], grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				panic(err)
			}
			channels[words[0]] = channel
		}
		ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(context.Background(), words[1:]...), 30*time.Second)
		reply := &wrapperspb.StringValue{}
		if err := channels[words[0]].Invoke(ctx, "/test.Instance/Name", reply, reply); err != nil {
			fmt.Printf("error %q\n", err)
		} else {
			fmt.Println(reply.Value)
		}
		cancel()
	}
}
