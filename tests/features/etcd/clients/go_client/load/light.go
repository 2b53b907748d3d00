package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"log"
	"net"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const (
	prefixBytes = 5 // compression flag and length of a gRPC message
	windowBytes = 1 << 30
)

// lightClient is a gRPC client with one write for each call, which leaves most of the processor to the servers.
// It does not track the server's flow-control window, which one small request at a time cannot exhaust.
type lightClient struct {
	output  *bufio.Writer
	framer  *http2.Framer
	encoder *hpack.Encoder
	block   bytes.Buffer
	headers []hpack.HeaderField
	stream  uint32
}

// connectLight returns a function that makes one call with a lightClient.
func connectLight(endpoint string) func(key string) {
	connection, err := net.Dial("tcp", endpoint)
	check(err)
	check(connection.SetDeadline(time.Now().Add(*duration + time.Minute)))
	client := &lightClient{output: bufio.NewWriter(connection), stream: 1}
	client.headers = []hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: "http"},
		{Name: ":path", Value: "/etcdserverpb.KV/" + *method},
		{Name: ":authority", Value: endpoint},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "te", Value: "trailers"},
	}
	client.encoder = hpack.NewEncoder(&client.block)
	client.framer = http2.NewFramer(client.output, bufio.NewReader(connection))
	client.framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	_, err = client.output.WriteString(http2.ClientPreface)
	check(err)
	check(client.framer.WriteSettings())
	check(client.framer.WriteWindowUpdate(0, windowBytes))
	return client.call
}

func (client *lightClient) call(key string) {
	if *method == "Put" {
		client.send(&pb.PutRequest{Key: []byte(key), Value: []byte(*value)})
		client.receive()
		return
	}
	client.send(&pb.RangeRequest{Key: []byte(key)})
	var response pb.RangeResponse
	check(proto.Unmarshal(client.receive(), &response))
	checkRange((*clientv3.GetResponse)(&response), key)
}

func (client *lightClient) send(request proto.Message) {
	message, err := proto.Marshal(request)
	check(err)
	client.block.Reset()
	for _, header := range client.headers {
		check(client.encoder.WriteField(header))
	}
	headers := http2.HeadersFrameParam{StreamID: client.stream, BlockFragment: client.block.Bytes(), EndHeaders: true}
	check(client.framer.WriteHeaders(headers))
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))
	check(client.framer.WriteData(client.stream, true, append(prefix, message...)))
	check(client.output.Flush())
	client.stream += 2
}

// receive returns the response message. Acknowledgements stay in the buffer until the next request.
func (client *lightClient) receive() []byte {
	var body []byte
	for {
		frame, err := client.framer.ReadFrame()
		check(err)
		switch frame := frame.(type) {
		case *http2.DataFrame:
			body = append(body, frame.Data()...)
		case *http2.MetaHeadersFrame:
			if slices.Contains(frame.Fields, hpack.HeaderField{Name: "grpc-status", Value: "0"}) {
				return body[prefixBytes:]
			}
			if frame.StreamEnded() {
				log.Fatalf("a call failed: %v", frame.Fields)
			}
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				check(client.framer.WriteSettingsAck())
			}
		case *http2.PingFrame:
			check(client.framer.WritePing(true, frame.Data))
		case *http2.RSTStreamFrame:
			// A server may reset a stream without an error after its complete response.
			if frame.ErrCode != http2.ErrCodeNo {
				log.Fatalf("the server reset a call: %v", frame.ErrCode)
			}
		case *http2.GoAwayFrame:
			log.Fatalf("the server closed a connection: %v", frame.ErrCode)
		}
	}
}
