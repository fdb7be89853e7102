variable "l" {
  type = list(string)
  default = ["a"]
}
variable "m" {
  type = map(string)
  default = { k = "v" }
}
locals {
  n = "n"
  m = { b = 2, a = 1 }
  l = [{ n = "x" }, { n = "y" }]
  ll = [{ p = [{ q = 1 }] }]
}
job "more" {
  task "t" {
    config {
      x0 = "$$${a} $$$${b} %%%{c} $ % $$ {}"
      x1 = "$${A:-${local.n}} $${"
      x2 = "a ${~ local.n ~} b %{~ if true ~} c %{~ endif ~} d"
      x3 = "\u00e9 e\u0301 \U0001F600 \t"
      x4 = [1 -1, 2 - -1, - - 2, !!true, 7 % -2, -7 % 2, 1e3, 1.50, 007, 5 % 0]
      x5 = [1/3, 1e30, 0.1+0.2 == 0.3]
      x6 = [local.l.*.n, local.l.*.n[0], local.l[*].n, local.m[*].a, null[*], local.ll[*].p[*].q]
      x7 = [var.l == [], var.l == ["a"], split(",","a") == ["a"], var.l == split(",","a"), keys(local.m) == ["a","b"], 1 == true, null == null, {a=1} == {a=1}]
      x8 = [true ? [] : ["a"], true ? [1] : ["a"], true ? {} : {a=1}, true ? null : 1, true ? 1 : local.m.z, true ? true : "a", false ? var.l : [], true ? [{a=1}] : []]
      x9 = ({if=1,in=2,"a.b"=3,4=5,true=6,null=7,a-b:8,(local.n)=9,"${local.n}x"=1, for_each=1})
      x10 = {for k,v in local.m : "x" => k...}
      x11 = [for in in [1]: in if in == 1]
      x12 = [for k,v in setunion([3,1],[2,10]) : [k,v]]
      x13 = [meta.a.b, meta["a"].0, "${meta.x}y", "${  attr.a }", "${NOMAD_ADDR_a-b}", try(foo.bar,1), can(foo), "${attr.a}${attr.b} x", "${ a == 1 }"]
      x14 = [format("%5s|%-5s|%05d|%+d|%x|%X|%o|%b|%.2f|%8.3f|%e|%g|%q|%t|%v|%v|%#v|%%|%.2s", "a","b",-42,1,255,255,8,5,2.678,3.14159,12345.678,0.00001,"a<",true,[1,"a"],{a=null},"s","abc")]
      x15 = [format("%v %v %v %v %g %v", 1000000, 1e21, 0.5, 123456789012, 100000000, 0.00001), format("%[2]s %[1]s %s", "a", "b"), format("%d","3"), format("%s",1), format("%v",null), format("%05s","a")]
      x16 = [formatlist("%s:%s",["a","b"],"x"), formatlist("%s",[]), formatlist("%s","a")]
      x17 = [substr("hello",-3,2), substr("hello",1,-1), substr("hello",9,1), substr("hello",0,0), substr("héllo",1,99), substr("hello",-9,2), strlen("é😀"), strrev("abé"), reverse("ab")]
      x18 = [title("hello wor_ld a-b it's 1a"), upper("ßé"), lower("É"), trim("?!a?","!?"), trim(" a ",""), trimprefix("ab","a"), trimsuffix("ab","b"), chomp("a\r\n\n"), indent(2,"a\nb\n"), split("","abc"), split(",",""), replace("abc","","-"), replace("a/b","/a/","x"), join("-",[1],["b",true])]
      x19 = [regex_replace("abc","(?P<x>b)","$${x}$1$1x$$$0$9$"), regex_replace("baaac","a*","X"), regex_replace("","^","x"), regex_replace("héé","é","e"), regex_replace("a.b","\\.|$","_"), regex_replace("é","","-")]
      x20 = [abs(-1.5), ceil(1.2), floor(-1.2), log(8,2), pow(2,10), pow(2,0.5), signum(-3), parseint("-ff",16), max(1,"3"), min([4,2]...), range(1,4), range(4,1), range(0,1,0.25), range(0), range(-2), log(1000,10)]
      x21 = [coalesce("","a"), coalesce(null,1,"a"), coalescelist([],[1]), compact(["","a",null]), concat([1],["a"]), concat(var.l,[1]), contains([1],"1"), distinct([1,"1",2]), element([1,2],3), flatten([[],[[1]],{a=[1]}]), index(["a"],0), chunklist([1,2,3],2), lookup(var.m,"z",1), merge(null,{a=1},var.m), merge(), sort([10,9]), zipmap(["a"],[1]), values(var.m), slice(var.l,0,0)]
      x22 = [setintersection([1,2],["2",3]), setproduct(["b","a"],[1,2]), setproduct(setunion(["b","a"]),[2,1]), setunion([true,false])]
      x23 = [convert(["b","a"],set(string)), convert([1,"a"],list(any)), convert({a=1,b=2},object({a=string})), convert("true",bool), convert({a={x=1},b={x="s"}},map(any)), convert([1],tuple([string]))]
      x24 = convert([{a="z"},{a="b"},{a="k"}],set(object({a=string})))
      x25 = [jsonencode({a=[1.5,null,true,"\u0008\u000c\u007f é\u2028\\b\n"],b={}}), jsondecode("{\"a\":[1e2,null,\"\\ud83d\"]}"), urlencode("a b/é~*"), base64decode("w6k="), sha1("a"), sha512(""), uuidv5("dns","a"), csvdecode("a,b\n1,\"2,3\"\n")]
      x26 = [yamlencode({a={b=[],c={},d=[[1,2],{x=null}]},t=true,m="x\ny\n",n="x\ny",s=" x \ny",e="é😀\t",z=""}), yamlencode("a"), yamlencode(1), yamlencode([]), yamlencode(null), yamlencode("a\nb\n\n"), yamlencode({a="a\n\n"})]
      x27 = yamlencode({k="aaaa bbbb cccc dddd eeee ffff gggg hhhh iiii jjjj kkkk llll mmmm nnnn oooo pppp qqqq rrrr ssss tttt uuuu", "a\nb"=1})
      x28 = [yamldecode("a: &x [1, 1.5, '2', yes, ~, 0x10, 010, 1_000, n, 1e3, a b, 12:30]\nb: *x\nc: |\n  t\nd:\n1: 2\nm: {<<: {p: 1}, q: 2}")]
      x29 = [cidrhost("10.0.0.5/24",-2), cidrnetmask("10.0.0.0/12"), cidrsubnet("10.0.0.0/16",4,2), cidrsubnets("10.1.0.0/16",4,4,8,4), cidrhost("fd00::/64",34)]
      x30 = <<-EOT
    a
      ${local.n} $${x} \n

  
    %{ for x in [1,2] ~}
    - ${x}
    %{ endfor ~}
    z
  EOT
      x31 = <<-EOT
    a
    %{~ if true ~}
      b
    %{~ else }
 c
    %{~ endif ~}
    ${join(",", [
 "a", # c
 "b"])} EOT
    EOT
      x32 = <<_E-1
${local.l[0].n}
_E-1
      x33 = <<E
E
      x34 = trimspace(<<E
 a
E
)
      x35 = [<<E
a
E
, /* x */ 1 /* y
 */ + 2
 ,
 (true
 ? 1
 : 2
 )]
      x36 = {
 a = <<E
x
E
 b = 1 // c
 (local.n) = [
1
],

 c = {for k, v in local.m :
 k => v
 if v > 1
 }
}
      x37 = "${{a=1}}"
      x38 = "%{ if true }${1}%{ endif }"
      x39 = {a=null,b=[null]}
      x40 = local["n"]
      x41 = ["1" + 1, "true" && true, "2" > 1, local.l["0"].n, "${true}x"]
    }
  }
}
