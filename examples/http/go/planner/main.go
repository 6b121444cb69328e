package main

import (
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strings"
)

type Call struct {
	Outcome, Detail string
	Answer          json.RawMessage
}

func send(method, path, body string) (call Call) {
	request, _ := http.NewRequest(method, "http://127.0.0.1:8080/v1/calls/"+path, strings.NewReader(body))
	request.Header.Set("Authorization", "Bearer "+os.Getenv("EPOCHFENCE_HTTP_TOKEN"))
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	if err := json.NewDecoder(response.Body).Decode(&call); err != nil || response.StatusCode != 200 {
		log.Fatal(response.Status, call.Detail)
	}
	return call
}

func main() {
	for i, seat := range []int{12, 12, 13} {
		order := fmt.Sprint("order-", i+1)
		send("PUT", order, fmt.Sprintf(`{"tool": "book", "arguments": {"seat": %d}}`, seat))
		call := send("GET", order+"?wait_ms=60000", "")
		fmt.Println(order, call.Outcome, string(call.Answer))
	}
}
